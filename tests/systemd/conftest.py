"""Fixtures of `make test-systemd`. AKV_TEST_DIST names the release under test, which is dist/ by default."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest

from tests.support.next_release import make_next_release
from tests.support.paths import REPO_ROOT
from tests.support.sandbox_fixtures import log_dir, sandbox

__all__ = ["log_dir", "sandbox"]


@pytest.fixture(scope="session")
def dist(sandbox: None, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A copy of the release, which a build during the tests does not change."""
    source = REPO_ROOT / os.environ.get("AKV_TEST_DIST", "dist")
    if not source.is_dir():
        pytest.fail(f"{source} is missing; run `make dist-host`")
    return Path(shutil.copytree(source, tmp_path_factory.mktemp("release") / "dist"))


@pytest.fixture(scope="session")
def releases(dist: Path) -> dict[str, Path]:
    """The mounts of a host that is upgraded."""
    return {"/dist": dist, "/next": make_next_release(dist, dist.with_name("next"))}
