"""Blocks travel between storage pods and gateway sidecars over TLS, unless the release allows plain TCP."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.k8s.commands import Namespace
from tests.support.k8s.node import Kubernetes
from tests.support.k8s.release import TEST_ENGINE, Release, install, keeps_blocks
from tests.support.k8s.storage import Storage, wait_settled

# The storage runs on the node without engines, so that every block crosses the network.
VALUES = {
    "replicas": 2,
    "engine": TEST_ENGINE,
    "storage": {"enabled": True, "drainSeconds": 0, "nodeSelector": {"kubernetes.io/hostname": "node-1"}},
}


@pytest.fixture(scope="module")
def release(kubernetes: Kubernetes, log_dir: Path) -> Iterator[Release]:
    with install(Release(Namespace("plain-tcp")), VALUES, log_dir) as release:
        release.wait_cards(3)
        yield release


def test_blocks_are_encrypted_by_default(release: Release) -> None:
    assert not release.exposes_blocks()


def test_setting_and_removing_plain_tcp_keeps_the_blocks(release: Release) -> None:
    with keeps_blocks(release, release):
        for allowed in (True, False):
            release.upgrade(f"allowPlainTcp={str(allowed).lower()}")
            wait_settled(Storage(release.namespace), [release])
            assert release.exposes_blocks() == allowed
