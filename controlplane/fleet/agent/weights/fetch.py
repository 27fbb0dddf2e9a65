"""Resumable, verified HTTP download of one weights file."""

from __future__ import annotations

import asyncio
import hashlib
import os
import re
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO
from urllib.parse import unquote, urlsplit

import aiohttp

from controlplane.base.addresses import is_loopback
from controlplane.base.backoff import Backoff
from controlplane.base.disk_errors import is_full
from controlplane.base.files import replace_durably
from controlplane.fleet.agent.weights.roots import PRIVATE_PREFIX

TRIES = 8
FIRST_RETRY, LONGEST_RETRY = 0.5, 30.0
READ_SECONDS = 60.0
_BLOCK = 1 << 20
_DIGEST = re.compile(r"sha256=([0-9a-f]{64})", re.ASCII)
_NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9._-]{0,127}", re.ASCII)
_PARTIAL_CONTENT, _OK, _RANGE_NOT_SATISFIABLE = 206, 200, 416


class FetchError(Exception):
    """The URL is invalid or the download failed."""


@dataclass(frozen=True, slots=True)
class Source:
    """A file's URL, local destination and expected SHA-256 (empty if none was given)."""

    url: str
    path: Path
    sha256: str

    @property
    def partial(self) -> Path:
        """Path of the incomplete download."""
        return self.path.with_name(f"{PRIVATE_PREFIX}part-{self.path.name}")


def parse_source(text: str, root: Path) -> Source:
    """Parse `https://HOST/PATH/NAME[#sha256=HEX]`, and choose the file's destination under `root`.

    Raises:
        FetchError: The URL is malformed, or uses http for a host that is not loopback.
    """
    parts = urlsplit(text)
    name = unquote(parts.path.rpartition("/")[2])
    if parts.scheme not in {"https", "http"} or not parts.hostname:
        raise FetchError(f"weights {text[:200]!r}: write a path, or https://HOST/…/NAME#sha256=…")
    if parts.scheme == "http" and not is_loopback(parts.hostname):
        raise FetchError(f"weights {text[:200]!r} would be downloaded unencrypted; use https")
    digest = _DIGEST.fullmatch(parts.fragment)
    if parts.fragment and digest is None:
        raise FetchError(f"weights {text[:200]!r}: the fragment must be sha256= and 64 hexadecimal digits")
    if not _NAME.fullmatch(name):
        raise FetchError(f"weights {text[:200]!r} must end in a valid file name")
    url = parts._replace(fragment="").geturl()
    folder = hashlib.sha256(url.encode()).hexdigest()[:16]
    return Source(url, root / f"fetched-{folder}" / name, digest[1] if digest else "")


async def fetch(source: Source, progress: Callable[[int, int], None]) -> None:
    """Download with retries, verify the digest, and rename the file into place.

    Args:
        source: The file to download.
        progress: Called with bytes done and total bytes (0 if unknown).

    Raises:
        FetchError: The download or the verification failed.
    """
    backoff = Backoff(FIRST_RETRY, LONGEST_RETRY)
    try:
        source.path.parent.mkdir(mode=0o755, exist_ok=True)
        for attempts_left in reversed(range(TRIES)):
            try:
                await _transfer(source, progress)
                break
            except (aiohttp.ClientConnectionError, aiohttp.ClientPayloadError, TimeoutError) as error:
                if not attempts_left:
                    raise FetchError(f"{source.url}: failed {TRIES} times: {error!r}") from error
            await asyncio.sleep(backoff.next())
        await asyncio.to_thread(_finish, source)
    except OSError as error:
        if is_full(error):  # do not leave the disk full
            source.partial.unlink(missing_ok=True)
        raise FetchError(f"{source.path}: {error.strerror or error}") from error
    except aiohttp.ClientError as error:
        raise FetchError(f"{source.url}: {error}") from error


async def _transfer(source: Source, progress: Callable[[int, int], None]) -> None:
    """Make one download attempt.

    A partial download is resumed only if `source` has a digest. Without a digest, a change of the remote file
    between attempts would go undetected.
    """
    done = source.partial.stat().st_size if source.sha256 and source.partial.exists() else 0
    headers = {"Range": f"bytes={done}-", "Accept-Encoding": "identity"} if done else {}
    timeout = aiohttp.ClientTimeout(total=None, sock_connect=READ_SECONDS, sock_read=READ_SECONDS)
    async with (
        aiohttp.ClientSession(timeout=timeout, trust_env=True) as session,
        session.get(source.url, headers=headers) as response,
    ):
        if done and response.status == _RANGE_NOT_SATISFIABLE:
            return
        if response.status not in {_OK, _PARTIAL_CONTENT}:
            raise FetchError(f"{source.url}: HTTP status {response.status}")
        if response.url.scheme != urlsplit(source.url).scheme:
            raise FetchError(f"{source.url} redirects to {response.url.scheme}://{response.url.host}")
        if response.status == _OK:
            done = 0
        total = done + response.content_length if response.content_length is not None else 0
        with await asyncio.to_thread(_open_at, source.partial, done) as file:
            async for block in response.content.iter_chunked(_BLOCK):
                await asyncio.to_thread(file.write, block)
                done += len(block)
                progress(done, total)


def _open_at(path: Path, offset: int) -> BinaryIO:
    """Open a file for writing, truncated to `offset` bytes."""
    flags = os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW
    file = os.fdopen(os.open(path, flags, 0o644), "wb")
    file.truncate(offset)
    file.seek(offset)
    return file


def _finish(source: Source) -> None:
    """Verify and rename the download. Delete it on a digest mismatch."""
    if source.sha256:
        with source.partial.open("rb") as file:
            sha = hashlib.file_digest(file, "sha256")
        if sha.hexdigest() != source.sha256:
            source.partial.unlink()
            raise FetchError(f"{source.url}: the download has SHA-256 {sha.hexdigest()}, not {source.sha256}")
    replace_durably(source.partial, source.path)
