"""integration/commit.sh finds the commit in each form that the sources can take."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.paths import REPO_ROOT

SCRIPT = "integration/commit.sh"


def run(folder: Path, *command: str, **variables: str) -> str:
    environment = {"PATH": os.environ["PATH"], **variables}
    return subprocess.check_output(command, cwd=folder, env=environment, text=True, timeout=60).strip()


def commit_all(folder: Path) -> str:
    run(folder, "git", "init", "-q")
    run(folder, "git", "add", ".")
    run(folder, "git", "-c", "user.name=test", "-c", "user.email=test@example.com", "commit", "-qm", "test")
    return run(folder, "git", "rev-parse", "HEAD")[:12]


@pytest.fixture
def sources(tmp_path: Path) -> Path:
    if "$Format" not in (REPO_ROOT / SCRIPT).read_text() or not shutil.which("git"):
        pytest.skip("needs git, and sources that do not come from `git archive`")
    folder = tmp_path / "sources"
    (folder / "integration").mkdir(parents=True)
    for name in (SCRIPT, ".gitattributes"):
        shutil.copy(REPO_ROOT / name, folder / name)
    return folder


def test_clone_reports_its_head_and_its_changes(sources: Path) -> None:
    head = commit_all(sources)
    assert run(sources, SCRIPT) == head
    (sources / ".gitattributes").write_text("")
    assert run(sources, SCRIPT) == f"{head}-dirty"


def test_archive_keeps_its_commit(sources: Path, tmp_path: Path) -> None:
    head = commit_all(sources)
    run(sources, "git", "archive", "--output", "../sources.tar", "HEAD")
    run(tmp_path, "tar", "-xf", "sources.tar")
    assert run(tmp_path, SCRIPT) == head


def test_copy_does_not_take_the_commit_of_a_repository_around_it(sources: Path, tmp_path: Path) -> None:
    commit_all(tmp_path)
    assert run(sources, SCRIPT) == "unknown"
    assert run(sources, SCRIPT, AKV_COMMIT="0123abc") == "0123abc"
