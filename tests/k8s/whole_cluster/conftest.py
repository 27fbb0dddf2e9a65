"""One card cluster that all tests of this folder share, and the engines that use it.

The folder sorts last, so its pods take no CPU from the other tests.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.k8s import vllm
from tests.support.k8s.commands import Namespace
from tests.support.k8s.node import Kubernetes
from tests.support.k8s.release import TEST_ENGINE, Release, install
from tests.support.k8s.storage import Storage

_CLIENT_VALUES = {
    "replicas": 2,
    "engine": TEST_ENGINE,
    "cluster": {"release": "akv", "namespace": "kv-cache"},
}


@pytest.fixture(scope="session")
def cluster(kubernetes: Kubernetes, log_dir: Path) -> Iterator[Release]:
    """Three storage pods and two vLLM pods, or test engines if there is no model, from one install."""
    # The node without engines gets pod 0, which a rolling update reaches last.
    for index, node in enumerate(kubernetes.nodes):
        claim = {"namespace": "kv-cache", "name": f"state-akv-storage-{index}"}
        node.add_volumes(kubernetes.new_volume(), claim=claim)
    values: dict[str, Any] = {
        "replicas": 2,
        "engine": TEST_ENGINE,
        "storage": {"enabled": True, "allowedNamespaces": ["sidecar", "daemonset"]},
    }
    kind = Release
    if model := os.environ.get("AKV_TEST_MODEL"):
        values |= vllm.chart_values(Path(model), kubernetes.new_volume() / "vllm")
        kind = vllm.VllmRelease
    # vLLM comes from host paths.
    with install(kind(Namespace("kv-cache", "privileged")), values, log_dir) as release:
        release.wait_cards(3)
        yield release


@pytest.fixture(scope="session")
def storage(cluster: Release) -> Storage:
    return Storage(cluster.namespace)


@pytest.fixture(scope="session")
def sidecar(cluster: Release, log_dir: Path) -> Iterator[Release]:
    with install(Release(Namespace("sidecar")), _CLIENT_VALUES, log_dir) as release:
        release.wait_cards(3)
        yield release


@pytest.fixture(scope="session")
def daemonset(cluster: Release, log_dir: Path) -> Iterator[Release]:
    values = _CLIENT_VALUES | {"gateway": {"mode": "daemonset"}}
    with install(Release(Namespace("daemonset", "privileged")), values, log_dir) as release:
        release.wait_cards(3)
        yield release


@pytest.fixture
def releases(cluster: Release, sidecar: Release, daemonset: Release) -> list[Release]:
    return [cluster, sidecar, daemonset]
