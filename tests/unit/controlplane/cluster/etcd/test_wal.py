"""Parsing member IDs from etcd's WAL header."""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from controlplane.cluster.etcd.wal import MemberIds, WalError, has_data, parse_ids, read_member_ids


def frame(record: bytes) -> bytes:
    padding = -len(record) % 8
    head = len(record) | ((0x80 | padding) << 56 if padding else 0)
    return head.to_bytes(8, "little") + record + b"\0" * padding


def varint(value: int) -> bytes:
    out = b""
    while value > 0x7F:
        out += bytes([value & 0x7F | 0x80])
        value >>= 7
    return out + bytes([value])


CRC = frame(bytes([0x08, 4, 0x10, 0, 0x1A, 0]))
IDS = bytes([0x08, 0x96, 0x01, 0x10, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0x01])
IDS_CRC = 0xED54541E  # CRC-32C of IDS, computed with ISA-L
METADATA = frame(bytes([0x08, 1, 0x10]) + varint(IDS_CRC) + bytes([0x1A, len(IDS)]) + IDS)


def test_ids_are_read_from_the_metadata_record() -> None:
    assert parse_ids(CRC + METADATA + b"\xee" * 50) == MemberIds(150, 2**64 - 1)


def test_torn_header_never_yields_wrong_ids() -> None:
    whole = CRC + METADATA
    zeros = bytes(len(whole))
    for length in range(len(whole)):
        for torn in (whole[:length], whole[:length] + zeros[length:]):
            try:
                assert parse_ids(torn) == MemberIds(150, 2**64 - 1)
            except WalError:
                continue


def test_checksum_continues_from_the_previous_file() -> None:
    assert parse_ids(frame(bytes([0x08, 4, 0x10, 0])) + METADATA) == MemberIds(150, 2**64 - 1)
    with pytest.raises(WalError, match="checksum"):
        parse_ids(frame(bytes([0x08, 4, 0x10, 7])) + METADATA)


@given(st.binary(max_size=200))
def test_arbitrary_bytes_raise_only_wal_error(head: bytes) -> None:
    for text in (head, CRC + head, (CRC + METADATA)[: len(head)]):
        try:
            parse_ids(text)
        except WalError:
            continue


def test_corrupt_wal_counts_as_data_without_ids(tmp_path: Path) -> None:
    assert not has_data(tmp_path)
    assert read_member_ids(tmp_path) is None
    wal = tmp_path / "member" / "wal"
    wal.mkdir(parents=True)
    (wal / "0000000000000000-0000000000000000.wal").write_bytes(b"torn")
    assert has_data(tmp_path)
    assert read_member_ids(tmp_path) is None
    with pytest.raises(WalError):
        parse_ids(b"torn")
