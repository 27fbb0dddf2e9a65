"""Fixtures of `make test-k8s`. Logs of the last run are in build/k8s/logs."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.k8s.commands import run
from tests.support.k8s.node import KUBECONFIG, run_node
from tests.support.paths import REPO_ROOT


@pytest.fixture(scope="session")
def sandbox() -> None:
    if os.environ.get("AKV_SANDBOX") != "isolated":
        pytest.fail("this test would change the machine; run it through tools/sandbox or `make test-k8s`")
    run("podman", "rm", "--all", "--force")  # left by an interrupted run


@pytest.fixture(scope="session")
def log_dir() -> Path:
    path = REPO_ROOT / "build/k8s/logs"
    shutil.rmtree(path, ignore_errors=True)
    path.mkdir(parents=True)
    return path


@pytest.fixture(scope="session")
def kubernetes(sandbox: None, log_dir: Path) -> Iterator[None]:
    os.environ["KUBECONFIG"] = str(KUBECONFIG)
    with run_node(log_dir):
        yield
