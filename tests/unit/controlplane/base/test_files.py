"""Atomic writes and file locks."""

from __future__ import annotations

import os
import resource
import signal
from pathlib import Path

import pytest

from controlplane.base.files import try_lock, write_atomically


def test_stale_temporary_file_is_overwritten(tmp_path: Path) -> None:
    (tmp_path / ".status.prom.new").write_text("half a fi")
    write_atomically(tmp_path / "status.prom", "whole\n", 0o644)
    assert (tmp_path / "status.prom").read_text() == "whole\n"


@pytest.mark.parametrize("durable", [True, False])
def test_content_is_synced_before_the_rename_and_the_directory_after_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, durable: bool
) -> None:
    path = tmp_path / "state"
    synced = []
    monkeypatch.setattr(os, "fsync", lambda fd: synced.append((os.fstat(fd).st_ino, path.exists())))
    write_atomically(path, b"content", 0o600, durable=durable)
    assert synced == ([(path.stat().st_ino, False), (tmp_path.stat().st_ino, True)] if durable else [])


def test_failed_write_keeps_the_old_file(tmp_path: Path) -> None:
    path = tmp_path / "status.prom"
    write_atomically(path, "old\n", 0o644)
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    ignored = signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
    try:
        # As on a full disk: the first part is written, then the call fails.
        resource.setrlimit(resource.RLIMIT_FSIZE, (4096, limits[1]))
        with pytest.raises(OSError, match="File too large"):
            write_atomically(path, "new\n" * 4096, 0o644)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
        signal.signal(signal.SIGXFSZ, ignored)
    assert path.read_text() == "old\n"
    assert list(tmp_path.iterdir()) == [path]


def test_lock_is_exclusive_until_closed(tmp_path: Path) -> None:
    for _ in range(2):
        descriptor = try_lock(tmp_path / "lock")
        assert descriptor is not None
        assert try_lock(tmp_path / "lock") is None
        os.close(descriptor)


def test_lock_does_not_follow_symlinks(tmp_path: Path) -> None:
    (tmp_path / "lock").symlink_to(tmp_path / "target")
    with pytest.raises(OSError, match="symbolic"):
        try_lock(tmp_path / "lock")
