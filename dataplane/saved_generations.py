"""The file in which a gateway saves its namespaces' generations and clears.

See docs/internals/architecture.md#clears.
"""

from __future__ import annotations

import errno
import json
import secrets
import time
from contextlib import suppress
from hashlib import blake2b
from pathlib import Path
from typing import Any

from pydantic import BaseModel

from controlplane.base.files import write_atomically
from controlplane.model.namespace_names import Clear

GENERATIONS_FILE = "namespace_generations"
# Versions 1 and 2 have no field `version`. Version 1 keeps the times of its clears apart, in `cleared_at`.
GENERATIONS_VERSION = 3
LATER_FILE_TEXT = (
    "a later release wrote this file, so it is left untouched; run that release, or remove the file"
)
# This marker exists while GENERATIONS_FILE contains clears that no cluster has recorded, or the epoch that
# has replaced such clears. If GENERATIONS_FILE is damaged, the marker shows whether clears were lost. The
# marker is empty, so it cannot be corrupted itself.
LOCAL_CLEARS_FILE = "has_local_clears"
# Holds a number that rises whenever such clears are saved. A server's cards copy the number to their drives,
# and so notice if these files are lost or are replaced with older copies.
WATERMARK_FILE = "clears_watermark"
# The cards read the watermark as a 64-bit number.
_MAX_WATERMARK_DIGITS = 18


class LostClears(BaseModel, frozen=True):
    """Represents the pending clears that were lost when GENERATIONS_FILE was damaged.

    The namespaces of these clears are unknown, so every namespace is treated as cleared.

    Attributes:
        nonce: Hashed with each affected generation to derive a generation that is private to this gateway.
        affected: The generations in the first `GenerationTable` that arrived after the loss. Until a table
            arrives, the value is None and every generation is affected.
    """

    nonce: str
    affected: frozenset[str] | None = None


class PeerGroup(BaseModel, frozen=True):
    """The peers with which the server last shared its clears. Only `akv serve` changes this record.

    Attributes:
        secret_id: Identifies the peers' secret without revealing it.
        names: The value of `--peers`.
        left_with: The clears with which the server stopped sharing, or None while the server shares.
    """

    secret_id: str
    names: frozenset[str]
    left_with: dict[str, Clear] | None = None


class SavedGenerations(BaseModel, frozen=True):
    """The content of GENERATIONS_FILE: a `GenerationTable`, its cluster's UUID, and the pending clears.

    Attributes:
        clears: The pending clear of each namespace, in the order of the namespaces' first clears.
        own: The namespaces in `clears` that were cleared on this gateway, and not only on peers.
        card_epoch: The `--epoch` of the server's cards, which changes when the server gives up clears.
        version: The version of the file that was read. A write always uses `GENERATIONS_VERSION`.
    """

    cluster_uuid: str = ""
    revision: int = 0
    default_generation: str = ""
    namespaces: dict[str, str] = {}
    clears: dict[str, Clear]
    own: frozenset[str] = frozenset()
    lost: LostClears | None = None
    group: PeerGroup | None = None
    card_epoch: int = 0
    version: int = GENERATIONS_VERSION

    @property
    def nonces(self) -> dict[str, str]:
        return {name: clear.nonce for name, clear in self.clears.items()}

    @property
    def has_local_clears(self) -> bool:
        return bool(self.clears) or self.lost is not None or self.card_epoch != 0

    def safe_generation(self, shared: str) -> str:
        """Return the cluster's generation `shared`, unless a lost clear may have invalidated it.

        In that case, return a substitute that only this gateway uses. See `LostClears`.
        """
        if self.lost is not None and (self.lost.affected is None or shared in self.lost.affected):
            return blake2b((self.lost.nonce + shared).encode(), digest_size=16).hexdigest()
        return shared

    def shared_generation(self, name: str) -> str:
        return self.namespaces.get(name, self.default_generation)


class GenerationsFile:
    """GENERATIONS_FILE, LOCAL_CLEARS_FILE and WATERMARK_FILE in `state_dir`."""

    def __init__(self, state_dir: Path) -> None:
        self.path = state_dir / GENERATIONS_FILE
        self.marker = state_dir / LOCAL_CLEARS_FILE
        self.watermark = state_dir / WATERMARK_FILE

    def read(self) -> tuple[SavedGenerations, bool]:
        """Return the saved state and False, or a safe substitute and True for a damaged or later file."""
        marked = self.marker.exists() or self.is_later()
        if not marked and not self.path.exists():
            return SavedGenerations(clears={}), False
        try:
            return _decode(self.path.read_bytes()), False
        except (OSError, ValueError):
            lost = LostClears(nonce=secrets.token_hex(16)) if marked else None
            return SavedGenerations(clears={}, lost=lost), True

    def is_later(self) -> bool:
        """Return True if a later release has written the file."""
        with suppress(OSError, ValueError):
            return _version(_parse(self.path.read_bytes())) > GENERATIONS_VERSION
        return False

    def read_watermark(self) -> int:
        with suppress(OSError, ValueError):
            return int(self.watermark.read_bytes()[:_MAX_WATERMARK_DIGITS])
        return 0

    def write(self, state: SavedGenerations, *, replace_later: bool = False) -> None:
        """Save `state` durably. Raises OSError if a file cannot be written, or if it `is_later`."""
        if self.is_later() and not replace_later:
            raise OSError(errno.EPERM, LATER_FILE_TEXT, str(self.path))
        write_atomically(self.path, _encode(state), 0o600)
        if state.has_local_clears:
            write_atomically(self.marker, "", 0o600)
            write_atomically(self.watermark, str(self._next_watermark()), 0o600)
        else:
            self.marker.unlink(missing_ok=True)

    def _next_watermark(self) -> int:
        """Return the time in microseconds, or a higher number if the clock has been set back."""
        return max(self.read_watermark() + 1, time.time_ns() // 1000)


def _checksum(document: bytes) -> bytes:
    return blake2b(document, digest_size=16).hexdigest().encode()


def _encode(state: SavedGenerations) -> bytes:
    """Serialize `state` as a line of JSON, followed by a line with its checksum.

    Without the checksum, a flipped bit in a namespace name would silently undo a clear.
    """
    document = state.model_copy(update={"version": GENERATIONS_VERSION}).model_dump_json().encode()
    return b"%s\n%s\n" % (document, _checksum(document))


def _parse(content: bytes) -> dict[str, Any]:
    """Verify the checksum, and return the document. Every version must keep these two lines."""
    document, checksum = content.splitlines()
    if checksum != _checksum(document):
        raise ValueError("wrong checksum")
    fields = json.loads(document)
    if not isinstance(fields, dict):
        raise ValueError("not an object")  # noqa: TRY004 - the file is damaged
    return fields


def _version(fields: dict[str, Any]) -> int:
    return int(fields.get("version", 1 if "cleared_at" in fields else 2))


def _decode(content: bytes) -> SavedGenerations:
    fields = _parse(content)
    version = _version(fields)
    if version > GENERATIONS_VERSION:
        raise ValueError(LATER_FILE_TEXT)
    if version == 1:
        times = fields["cleared_at"]
        clears = {name: Clear(times.get(name, 0.0), nonce) for name, nonce in fields["clears"].items()}
        fields |= {"clears": clears, "own": list(clears)}
    return SavedGenerations.model_validate(fields | {"version": version})
