"""Fixtures of the tests that run in tools/sandbox. Logs of the last run are in build/k8s/logs."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest

from tests.support.k8s.commands import run
from tests.support.paths import REPO_ROOT


@pytest.fixture(scope="session")
def sandbox() -> None:
    if os.environ.get("AKV_SANDBOX") != "isolated":
        pytest.fail("this test would change the machine; run it through tools/sandbox or `make test-k8s`")
    run("podman", "rm", "--all", "--force")  # An interrupted run may have left containers behind.


@pytest.fixture(scope="session")
def log_dir() -> Path:
    path = REPO_ROOT / "build/k8s/logs"
    shutil.rmtree(path, ignore_errors=True)
    path.mkdir(parents=True)
    return path
