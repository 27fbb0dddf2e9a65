"""Fixtures of `make test-k8s`. Logs of the last run are in build/k8s/logs."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.k8s.commands import run
from tests.support.k8s.control_plane import KUBECONFIG
from tests.support.k8s.node import Kubernetes, run_kubernetes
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
def kubernetes(
    sandbox: None, log_dir: Path, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Kubernetes]:
    os.environ["KUBECONFIG"] = str(KUBECONFIG)
    with run_kubernetes(log_dir, tmp_path_factory.mktemp("volumes")) as cluster:
        yield cluster
