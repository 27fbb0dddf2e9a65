"""Tests that give up root work although Python or the clone is in a closed home directory."""

import stat
import subprocess
from pathlib import Path

import pytest

from tests.support.other_user import BECOME_OTHER, open_to_others


@pytest.mark.root
def test_closed_directories_are_opened_only_for_the_command(short_path: Path) -> None:
    clone = short_path / "my home/clone"
    clone.mkdir(parents=True)
    (clone / ".file").write_text("content")
    (clone / ".file").chmod(0o644)
    (clone / "link").symlink_to(".file")
    for directory in (clone, clone.parent):
        directory.chmod(0o750)
    command = [*BECOME_OTHER, "cat", str(clone / "link")]

    assert subprocess.check_output([*open_to_others([clone / "link"]), *command], timeout=60) == b"content"
    assert subprocess.run(command, capture_output=True, timeout=60, check=False).returncode == 1
    assert stat.S_IMODE(clone.stat().st_mode) == 0o750
