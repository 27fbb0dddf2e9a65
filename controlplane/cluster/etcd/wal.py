"""Read the member and cluster IDs from etcd's write-ahead log (WAL) without starting etcd.

A member started on another member's data votes under that identity and can break the quorum, so the IDs are
checked before every start.

A WAL file is a sequence of frames. Each is a little-endian u64 (bits 0..55: record length, bits 56..58:
padding) followed by a protobuf record (1: type, 2: crc, 3: data). The first record, type 4, seeds the running
CRC-32C. The metadata record, type 1, holds the IDs (1: member, 2: cluster).
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from google.protobuf.empty_pb2 import Empty
from google.protobuf.message import DecodeError
from google.protobuf.unknown_fields import UnknownFieldSet

_METADATA, _CRC = 1, 4
_LENGTH_BITS = (1 << 56) - 1
_HEAD_BYTES = 4096


@dataclass(frozen=True, slots=True)
class MemberIds:
    """An etcd member ID and its cluster ID."""

    member_id: int
    cluster_id: int


class WalError(ValueError):
    """The bytes are not a valid WAL header."""


def has_data(data_dir: Path) -> bool:
    """Return True if the directory contains a WAL."""
    return bool(_files(data_dir))


def read_member_ids(data_dir: Path) -> MemberIds | None:
    """Return the IDs in the first WAL file, or None if it is missing or unreadable."""
    for path in _files(data_dir):
        try:
            with path.open("rb") as file:
                return parse_ids(file.read(_HEAD_BYTES))
        except (OSError, WalError):
            return None
    return None


def parse_ids(head: bytes) -> MemberIds:
    """Parse the IDs from the start of a WAL file. Raises WalError."""
    crc = 0
    for record in _records(head):
        fields = _fields(record)
        if fields.get(1) == _CRC:
            crc = _number(fields.get(2))
        elif fields.get(1) == _METADATA:
            data = _bytes(fields.get(3))
            if _crc32c(data, crc) != _number(fields.get(2)):
                raise WalError("checksum mismatch in WAL metadata")
            ids = _fields(data)
            return MemberIds(_number(ids.get(1)), _number(ids.get(2)))
    raise WalError("no metadata record")


def _files(data_dir: Path) -> list[Path]:
    return sorted((data_dir / "member" / "wal").glob("*.wal"))


def _records(head: bytes) -> Iterator[bytes]:
    position = 0
    while position + 8 <= len(head):
        frame = int.from_bytes(head[position : position + 8], "little")
        length = frame & _LENGTH_BITS
        padding = (frame >> 56) & 7 if frame >> 63 else 0
        position += 8
        if not 0 < length <= len(head) - position:
            raise WalError("truncated record in WAL header")
        yield head[position : position + length]
        position += length + padding


def _fields(message: bytes) -> dict[int, int | bytes]:
    """Decode a protobuf message without its schema."""
    try:
        fields: Any = UnknownFieldSet(Empty.FromString(message))  # Its stub lacks iteration.
    except DecodeError:
        raise WalError("invalid protobuf in WAL header") from None
    return {field.field_number: field.data for field in fields}


def _bytes(value: int | bytes | None) -> bytes:
    if not isinstance(value, bytes):
        raise WalError("the metadata record has no data")
    return value


def _number(value: int | bytes | None) -> int:
    if not isinstance(value, int):
        raise WalError("missing integer field in WAL header")
    return value


def _crc32c(data: bytes, crc: int) -> int:
    """Continue a CRC-32C from `crc`. A bitwise loop is fast enough for a few bytes per start."""
    crc ^= 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = (crc >> 1) ^ (0x82F63B78 if crc & 1 else 0)
    return crc ^ 0xFFFFFFFF
