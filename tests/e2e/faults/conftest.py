"""Fixtures of the whole-cluster fault tests."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.netns_cluster.fixture import ClusterFixture, three_host_cluster
from tests.support.netns_cluster.host import StorageHost


@pytest.fixture(scope="module")
def shared_cluster(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[ClusterFixture]:
    """One cluster per module, configured by the module's MONITORED, SECURE and HOST_SETTINGS."""
    monitored, secure = (bool(getattr(request.module, name, False)) for name in ("MONITORED", "SECURE"))
    settings: dict[str, str] = getattr(request.module, "HOST_SETTINGS", {})
    directory = tmp_path_factory.mktemp("cluster")
    with three_host_cluster(directory, monitored=monitored, secure=secure, settings=settings) as cluster:
        yield cluster


@pytest.fixture
def cluster(shared_cluster: ClusterFixture) -> ClusterFixture:
    """The module's cluster, healed from the previous test."""
    shared_cluster.heal()
    return shared_cluster


@pytest.fixture
def extra_host(cluster: ClusterFixture) -> Iterator[StorageHost]:
    """A running host without cards that has not joined. It is removed from the cluster afterwards."""
    host = cluster.hosts.get("storage-4") or cluster.add_host("storage-4")
    yield host
    if host in cluster.members:
        cluster.members.remove(host)
        result = cluster.console.cli(cluster.members[0], "remove_node", "-n", host.name, "--forget-cards")
        assert result.code == 0, result.err
    host.remove_cards()
