"""Messages about a file system that is full or read-only."""

from __future__ import annotations

import errno
import os
from pathlib import Path

import pytest

from controlplane.base.disk_errors import error_text, require_free_space
from controlplane.base.files import write_atomically


@pytest.mark.parametrize(
    ("number", "fix"),
    [(errno.ENOSPC, "free space"), (errno.EDQUOT, "raise the quota"), (errno.EROFS, "read-write")],
)
def test_a_write_that_fails_late_names_the_file_and_keeps_it(
    number: int, fix: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(_descriptor: int) -> None:
        raise OSError(number, os.strerror(number))

    path = tmp_path / "state"
    path.write_text("old")
    monkeypatch.setattr(os, "fsync", fail)
    with pytest.raises(OSError, match=os.strerror(number)) as caught:
        write_atomically(path, "new", 0o600)
    assert error_text(caught.value).startswith(f"{path} can't be written")
    assert fix in error_text(caught.value)
    assert [file.read_text() for file in tmp_path.iterdir()] == ["old"]


def test_other_errors_keep_their_text() -> None:
    error = PermissionError(errno.EACCES, "Permission denied", "/etc/akv")
    assert error_text(error) == str(error)


def test_the_check_for_free_space_leaves_nothing(tmp_path: Path) -> None:
    require_free_space(tmp_path)
    assert not list(tmp_path.iterdir())
