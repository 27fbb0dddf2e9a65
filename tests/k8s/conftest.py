"""Fixtures of `make test-k8s`."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.k8s.control_plane import KUBECONFIG
from tests.support.k8s.node import Kubernetes, run_kubernetes
from tests.support.sandbox_fixtures import log_dir, sandbox

__all__ = ["log_dir", "sandbox"]


@pytest.fixture(scope="session")
def kubernetes(
    sandbox: None, log_dir: Path, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Kubernetes]:
    os.environ["KUBECONFIG"] = str(KUBECONFIG)
    with run_kubernetes(log_dir, tmp_path_factory.mktemp("volumes")) as cluster:
        yield cluster
