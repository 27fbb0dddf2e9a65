"""Identifies the weights that an engine's ranks have loaded at startup.

The weights are identified by the hash of the model checkpoint's files, which is the same at every parallel
size, but takes minutes to compute. The checksum of the loaded tensors is available immediately. So the first
engine stores the hash on the cards, under a key derived from the checksum, and later engines read that
record.

File names and timestamps would be an unreliable key. Different contents can have the same metadata: a blob in
the Hugging Face cache keeps its name when it is edited, and cloned volumes have equal inode numbers. Equal
contents can have different metadata, because each download changes the timestamps.

If a file's timestamps change between loading and hashing, the hash might not describe the loaded weights, so
the record then holds the checksum instead. All engines use the record that was stored first.
"""

from __future__ import annotations

import fcntl
import json
import logging
import os
import socket
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import wait
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

from akv_client.client import Client
from akv_client.identity.background import run_in_background
from akv_client.identity.keys import fingerprint
from akv_client.identity.snapshot import FileSnapshot
from akv_client.values import Status

logger = logging.getLogger(__name__)

_DIGEST_BYTES = 32
_ARENA_BYTES = 1 << 20
_POLL_SECONDS = 0.05
_REFRESH_SECONDS = 5
_MAX_LOCK_SECONDS = 1800
_MAX_GATHER_SECONDS = 24 * 3600  # Another node may hash a terabyte from a slow file server.
# Up to this size, a checkpoint's hash is not kept from eviction on the cards (see `_Record.keep`). The next
# engine can hash the files again within the time that it waits for the hash at startup.
_SMALL_CHECKPOINT_BYTES = 64 << 20


def identify_checkpoint(
    checksum: bytes, snapshots: Sequence[FileSnapshot], connect: Callable[[int], Client], code: bytes
) -> bytes:
    """Block until the weights are identified. Every rank of PyTorch's default group must call this once.

    Args:
        checksum: Checksum of all weights that this rank has loaded, or random bytes if some are unreadable.
        snapshots: The files from which all those weights were loaded. Empty if the files are unknown.
        connect: The engine's `ConnectorOptions.connect`.
        code: Digest of this rank's code. A rank's KV also depends on what the other ranks compute, so if the
            ranks' code differs, the result covers the code of each rank.

    Returns:
        A 32-byte digest of the weights, which is the same on all ranks.

    Raises:
        TimeoutError: Another rank did not answer.
        RuntimeError: PyTorch's key-value store has failed.
    """
    is_unchanged = all(snapshot.confirm() for snapshot in snapshots)
    # Remove duplicates, because a draft model may be loaded from the target model's files.
    distinct = list({tuple(snapshot.paths): snapshot for snapshot in snapshots}.values())
    own = {
        "content": fingerprint([checksum, [snapshot.sample for snapshot in distinct]]).hex(),
        "code": code.hex(),
        "files": fingerprint([socket.gethostname(), [snapshot.paths for snapshot in distinct]]).hex(),
        "version": is_unchanged and fingerprint([snapshot.version for snapshot in distinct]).hex(),
    }
    rank, loads = _gather("load", own)
    content = fingerprint([load["content"] for load in loads])
    # Another node may have other files under the same paths, so each node has a record of its own.
    readers = [reader for reader, load in enumerate(loads) if load["files"] == own["files"]]
    is_unchanged &= all(loads[reader]["version"] == own["version"] for reader in readers)
    digest = b""
    if not snapshots:
        digest = content
    elif rank == readers[0]:
        record = _Record(connect(_ARENA_BYTES), fingerprint(["checkpoint", content, readers]))
        hashed = record.read_or_hash(distinct) if is_unchanged else None
        digest = hashed or record.agree_on(content)
        run_in_background(partial(record.keep, digest, sum(snapshot.size for snapshot in distinct)))
    _, digests = _gather("digest", digest.hex())
    first, *others = set(filter(None, digests))
    weights = fingerprint(digests) if others else bytes.fromhex(first)
    codes = [load["code"] for load in loads]
    return fingerprint([weights, codes]) if len(set(codes)) > 1 else weights


def _gather(name: str, value: object) -> tuple[int, list[Any]]:
    """Exchange `value` among all ranks, and return this rank's index and the list of values.

    The exchange uses PyTorch's key-value store, because a collective would stall the ranks that arrive first.
    """
    from torch import distributed  # noqa: PLC0415 - only the engines depend on it

    if not distributed.is_initialized() or distributed.get_world_size() == 1:
        return 0, [value]
    store = distributed.distributed_c10d._get_default_store()
    keys = [f"akv/{name}/{rank}" for rank in range(distributed.get_world_size())]
    store.set(keys[distributed.get_rank()], json.dumps(value))
    deadline = time.monotonic() + _MAX_GATHER_SECONDS
    # Poll, because a blocking call would lock out the process's other users of the store.
    while not store.check(keys):
        if time.monotonic() > deadline:
            raise TimeoutError("another rank has not identified its weights")
        time.sleep(_POLL_SECONDS)
    return distributed.get_rank(), [json.loads(store.get(key)) for key in keys]


@contextmanager
def _lock_if_possible(directory: Path) -> Iterator[None]:
    """Lock `directory` against the node's other engines. Continue unlocked after an error or a timeout.

    A directory can be locked even on a read-only volume.
    """
    deadline = time.monotonic() + _MAX_LOCK_SECONDS
    with ExitStack() as cleanup:
        with suppress(OSError):
            descriptor = os.open(directory, os.O_RDONLY)
            cleanup.callback(os.close, descriptor)
            while time.monotonic() < deadline:
                with suppress(BlockingIOError):
                    fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    # Unlock explicitly, because after `close` alone a forked child would keep the lock.
                    cleanup.callback(fcntl.flock, descriptor, fcntl.LOCK_UN)
                    break
                time.sleep(_POLL_SECONDS)
        yield


class _Record:
    """A checkpoint's digest on the cards. Engines adopt the digest that was stored first."""

    def __init__(self, client: Client, key: bytes) -> None:
        self._client = client
        self._key = key

    def read_or_hash(self, snapshots: Sequence[FileSnapshot]) -> bytes | None:
        """Return the stored digest, or else the files' hash, or None if the files change meanwhile."""
        if digest := self._read():
            return digest
        hashing = run_in_background(partial(self._hash, snapshots))
        while wait([hashing], _REFRESH_SECONDS).not_done:
            if digest := self._read():  # The gateway has come up, or another node was faster.
                return digest
        return hashing.result()

    def agree_on(self, proposal: bytes) -> bytes:
        """Store `proposal` unless a digest is already stored, and return the stored digest.

        Retries until the cards respond, because other engines can obtain `proposal` only from the cards.
        """
        while not (digest := self._offer(proposal)):
            time.sleep(_REFRESH_SECONDS)
        if digest == proposal:
            logger.warning(
                "akv: the content or metadata of the checkpoint's files changed during the start, "
                "so this engine shares blocks only with engines that have its parallel sizes"
            )
        return digest

    def keep(self, digest: bytes, checkpoint_bytes: int) -> None:
        """Rewrite a large checkpoint's record until the process exits, so that cards do not evict it."""
        while checkpoint_bytes > _SMALL_CHECKPOINT_BYTES:
            time.sleep(_REFRESH_SECONDS)
            self._client.put([self._key], [digest])

    def _hash(self, snapshots: Sequence[FileSnapshot]) -> bytes | None:
        with _lock_if_possible(snapshots[0].paths[0].parent):
            if digest := self._read():
                return digest
            parts = [snapshot.digest() for snapshot in snapshots]
            digest = fingerprint(parts)
            return (self._offer(digest) or digest) if all(parts) else None

    def _offer(self, digest: bytes) -> bytes | None:
        if not self._read():
            self._client.put([self._key], [digest])
        return self._read()

    def _read(self) -> bytes | None:
        digest = bytearray(_DIGEST_BYTES)
        [result] = self._client.get([self._key], [digest])
        return bytes(digest) if result == (Status.OK, _DIGEST_BYTES) else None
