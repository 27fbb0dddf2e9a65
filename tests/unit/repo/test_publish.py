"""A release with the wrong tag, or without one architecture, is refused before anything is uploaded."""

import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.paths import REPO_ROOT


@pytest.fixture
def clone(tmp_path: Path) -> Path:
    """The release scripts at version 1.2.3, with a uv that only prints its arguments."""
    (tmp_path / "tools").mkdir()
    (tmp_path / "dist").mkdir()
    for name in ("Makefile", "tools/publish"):
        shutil.copy(REPO_ROOT / name, tmp_path / name)
    (tmp_path / "pyproject.toml").write_text('version = "1.2.3"\n')
    (tmp_path / "tools/uv").write_text('#!/bin/sh\necho "$@"\n')
    (tmp_path / "tools/uv").chmod(0o755)
    return tmp_path


def run(clone: Path, *command: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, cwd=clone, capture_output=True, text=True, timeout=60, check=False)


@pytest.mark.programs("make")
@pytest.mark.parametrize("tag", ["v1.2.3", "v1.2.4", "v1.2.3-rc1", "1.2.3", ""])
def test_tag_must_name_the_version(clone: Path, tag: str) -> None:
    accepted = run(clone, "make", "check-tag", f"GIT_TAG={tag}").returncode == 0
    assert accepted == (tag == "v1.2.3")


def test_upload_needs_this_versions_manylinux_wheels_of_both_architectures(clone: Path) -> None:
    x86 = "dist/akv_server-1.2.3-cp311-abi3-manylinux_2_28_x86_64.whl"
    arm = x86.replace("x86_64", "aarch64")
    (clone / x86).touch()
    for wanted, other in (("1.2.3", "1.2.2"), ("manylinux_2_28", "linux"), ("server", "client")):
        (clone / arm.replace(wanted, other)).touch()
    refused = run(clone, "tools/publish", "server")
    assert (refused.returncode, refused.stdout) == (1, "")

    (clone / arm).touch()
    assert run(clone, "tools/publish", "server").stdout.split() == ["publish", x86, arm]
