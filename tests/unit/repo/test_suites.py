"""Every slow test has a suite, and both `make check` and the workflow run every suite."""

import os
import shutil
import subprocess
from collections import Counter
from pathlib import Path

import pytest
import yaml

from tests.support.paths import REPO_ROOT

SLOW_TIERS = ("tests/e2e", "tests/engines", "tests/cuda", "tests/fallback")

pytestmark = pytest.mark.programs("make")


def run_make(*arguments: str) -> subprocess.CompletedProcess[str]:
    # An enclosing make passes its command line's variables, such as SUITES, through the environment.
    environment = {"PATH": os.environ["PATH"]}
    command = ["make", *arguments]
    return subprocess.run(
        command, cwd=REPO_ROOT, env=environment, capture_output=True, text=True, timeout=60, check=False
    )


def commands(target: str) -> list[list[str]]:
    """Return the words of each command that `make TARGET` would run."""
    result = run_make("--dry-run", target)
    assert result.returncode == 0, result.stderr
    return [line.split() for line in result.stdout.replace("\\\n", " ").splitlines()]


def suites() -> list[str]:
    [[_, *targets]] = commands("check")
    return targets


def test_every_slow_test_file_belongs_to_one_suite() -> None:
    owners: Counter[Path] = Counter()
    for suite in suites():
        for words in commands(suite):
            # A selection with -k repeats some tests of another suite under other conditions.
            if "pytest" in words and "-k" not in words:
                assert "-x" not in words, f"{suite} must report all of its failures"
                for folder in (word for word in words if word.startswith("tests/")):
                    owners.update((REPO_ROOT / folder).rglob("test_*.py"))
    files = [file for tier in SLOW_TIERS for file in (REPO_ROOT / tier).rglob("test_*.py")]
    assert files
    misplaced = {file: owners[file] for file in files if owners[file] != 1}
    assert not misplaced, "add each folder to exactly one suite in the Makefile"


def test_workflow_runs_each_suite_as_a_job() -> None:
    workflow = yaml.safe_load((REPO_ROOT / ".github/workflows/scheduled.yml").read_text())
    assert workflow["jobs"]["suite"]["strategy"]["matrix"]["suite"] == suites()


def test_manual_lists_each_suite() -> None:
    page = (REPO_ROOT / "docs/internals/testing.md").read_text()
    assert not [suite for suite in suites() if f"`make {suite}`" not in page]


@pytest.mark.parametrize(("names", "message"), [("tset-server", "No rule"), ("", "at least one")])
def test_misspelt_or_missing_suite_fails(names: str, message: str) -> None:
    result = run_make("check", f"SUITES={names}")
    assert result.returncode != 0
    assert message in result.stderr


def test_failed_suite_fails_the_run_but_does_not_end_it(tmp_path: Path) -> None:
    (tmp_path / "tools").mkdir()
    runner = shutil.copy(REPO_ROOT / "tools/run-targets", tmp_path / "tools")
    (tmp_path / "Makefile").write_text("broken: ; false\nsound: ; true\n")
    result = subprocess.run(
        [runner, "broken", "sound"], capture_output=True, text=True, timeout=60, check=False
    )
    assert result.returncode == 1
    assert "make broken: FAILED" in result.stdout
    assert "make sound: passed" in result.stdout
