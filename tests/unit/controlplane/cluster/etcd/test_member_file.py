"""Saving, loading and corruption detection for member.json."""

from __future__ import annotations

import stat
from dataclasses import replace
from pathlib import Path

import pytest

from controlplane.cluster.etcd.member_file import (
    FILE_NAME,
    Membership,
    MembershipFile,
    MembershipFileError,
    PeerHost,
)

MEMBERSHIP = Membership(
    "member",
    "h1",
    "http://127.0.0.1:2380",
    "5f0c",
    "kv-cache",
    "h1=http://127.0.0.1:2380",
    0xFEDCBA9876543210,
    0xABCDEF,
    (PeerHost("h2", "[::1]:5000", "http://[::1]:2379"),),
)


def test_round_trip_and_file_mode(tmp_path: Path) -> None:
    file = MembershipFile(tmp_path / "state")
    assert file.load() is None
    file.save(MEMBERSHIP)
    assert file.load() == MEMBERSHIP
    assert stat.S_IMODE((tmp_path / "state" / FILE_NAME).stat().st_mode) == 0o600
    file.remove()
    assert file.load() is None


def test_every_torn_prefix_is_refused(tmp_path: Path) -> None:
    file = MembershipFile(tmp_path)
    file.save(MEMBERSHIP)
    whole = (tmp_path / FILE_NAME).read_bytes().rstrip()
    for length in range(len(whole)):
        (tmp_path / FILE_NAME).write_bytes(whole[:length])
        with pytest.raises(MembershipFileError, match=FILE_NAME):
            file.load()


def test_torn_write_loads_as_old_or_new_or_is_rejected(tmp_path: Path) -> None:
    """Simulates a partial overwrite followed by either the old bytes or zeros."""
    file, path = MembershipFile(tmp_path), tmp_path / FILE_NAME
    new = replace(MEMBERSHIP, member_id=0x1234567812345678, peers=())
    file.save(new)
    after = path.read_bytes()
    file.save(MEMBERSHIP)
    before = path.read_bytes()
    for length in range(max(len(after), len(before)) + 1):
        for torn in (after[:length] + before[length:], after[:length].ljust(len(after), b"\0")):
            path.write_bytes(torn)
            try:
                assert file.load() in (new, MEMBERSHIP), length
            except MembershipFileError:
                continue


def test_crash_before_rename_keeps_the_old_file(tmp_path: Path) -> None:
    file = MembershipFile(tmp_path)
    file.save(MEMBERSHIP)
    (tmp_path / f".{FILE_NAME}.new").write_text('{"version": 2, "pha')
    assert file.load() == MEMBERSHIP
    file.save(replace(MEMBERSHIP, member_id=7))
    assert file.load() == replace(MEMBERSHIP, member_id=7)


def test_failed_write_keeps_the_old_file(tmp_path: Path) -> None:
    file = MembershipFile(tmp_path)
    file.save(MEMBERSHIP)
    (tmp_path / f".{FILE_NAME}.new").mkdir()
    with pytest.raises(OSError, match=r"member\.json\.new"):
        file.save(replace(MEMBERSHIP, member_id=7))
    assert file.load() == MEMBERSHIP


@pytest.mark.parametrize(
    "change",
    [('"version": 2', '"version": 3'), ('"member"', '"retired"'), ('"5f0c"', '""'), ('"peers"', '"friends"')],
)
def test_edited_file_is_rejected(tmp_path: Path, change: tuple[str, str]) -> None:
    file = MembershipFile(tmp_path)
    file.save(MEMBERSHIP)
    path = tmp_path / FILE_NAME
    path.write_text(path.read_text().replace(*change))
    with pytest.raises(MembershipFileError):
        file.load()
