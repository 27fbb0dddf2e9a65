"""The command lines of child processes."""

import subprocess
from pathlib import Path

from controlplane.base.child_guard import guard_prefix
from controlplane.base.programs import python_module


def test_file_in_the_working_directory_does_not_hide_a_package(tmp_path: Path) -> None:
    # The import hook of an editable install protects akv's own packages, so use one of the standard library.
    (tmp_path / "json.py").write_text("raise SystemExit(1)")
    output = subprocess.check_output(python_module("json.tool"), input=b"[]", cwd=tmp_path, timeout=60)
    assert output == b"[]\n"


def test_guard_names_the_program_that_it_cannot_run(tmp_path: Path) -> None:
    command = [*guard_prefix(), str(tmp_path / "absent")]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert result.returncode == 1
    assert str(tmp_path / "absent") in result.stderr
