"""Hosts and cards that are known by DNS name, as the pods of a StatefulSet are."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.support.etcd import EtcdMember
from tests.support.http_proxy import set_proxy
from tests.support.netns_cluster.checks import CARD_OUT, PLAN_CHANGED, LogCursor, expect_no_impact
from tests.support.netns_cluster.console import cards_of
from tests.support.netns_cluster.fixture import (
    FAST,
    FIRST_CARDS,
    REQUIRES_NETNS,
    SETTLE_SECONDS,
    ClusterFixture,
    empty_cluster,
)
from tests.support.netns_cluster.host import CardSpec, StorageHost
from tests.support.procs import START, mark_logs

pytestmark = REQUIRES_NETNS

# Resolves to every host, like a headless Service.
SERVICE = "storage.akv.test"


@dataclass
class NamedHost(StorageHost):
    @property
    def dns_name(self) -> str:
        return f"{self.name}.{SERVICE}"

    @property
    def api(self) -> str:
        return f"{self.dns_name}:5000"

    @property
    def etcd(self) -> EtcdMember:
        return EtcdMember(self.name, self.dns_name, self.data_dir)

    def configure(self, **extra: str) -> None:
        names = {"AWC_ADDRESS": self.dns_name, "AWC_LISTEN_ADDRESS": self.address, "AWC_PING_PORT": "0"}
        super().configure(**FAST.settings(), **names, **extra)


def publish_names(cluster: ClusterFixture, hosts: Iterable[StorageHost]) -> None:
    """Make DNS know exactly these hosts, at their present addresses."""
    lines = [f"{host.address} {name}\n" for host in hosts for name in (f"{host.name}.{SERVICE}", SERVICE)]
    (cluster.directory / "hosts").write_text("".join(lines))


def restart_at(cluster: ClusterFixture, addresses: list[str]) -> None:
    """Power off all hosts and start them at these addresses, without telling DNS."""
    for host in cluster.members:
        host.power_off()
    for host, address in zip(cluster.members, addresses, strict=True):
        host.net, host.address = cluster.network.move(host.net, address), address
        host.configure()
    cluster.start_hosts(cluster.members)


def member_ids(cluster: ClusterFixture) -> set[str]:
    return {member["member_id"] for member in cluster.request(cluster.members[0], "get_members")["members"]}


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ClusterFixture]:
    # etcd exempts loopback addresses from a proxy, but not names. So only this cluster can show a fault.
    set_proxy(monkeypatch)
    (tmp_path / "hosts").touch()
    (tmp_path / "resolv.conf").write_text("nameserver 127.0.0.1\n")  # nothing listens there
    with empty_cluster(tmp_path, secure=True, etc=tmp_path) as cluster:
        for name, serial in FIRST_CARDS.items():
            host = NamedHost.of(cluster.network.add(name), tmp_path / name, CardSpec(serial), secure=True)
            host.configure()
            cluster.hosts[name] = host
        publish_names(cluster, cluster.hosts.values())
        cluster.start_hosts(cluster.hosts.values())
        first, *others = cluster.hosts.values()
        cluster.create_cluster(first)
        for other in others:
            cluster.join(other)
        cluster.new_gateway("gpu-1", cluster_hostname=SERVICE)
        cluster.start_gateways()
        cluster.wait_healthy()
        yield cluster


def check_backup(cluster: ClusterFixture) -> None:
    """A backup connects to etcd by name, and must bypass the proxy too."""
    backup = cluster.directory / "backup"
    cluster.request(cluster.members[0], "backup", str(backup))
    assert backup.stat().st_size > 0


def test_new_addresses_change_no_member_and_lose_no_block(cluster: ClusterFixture) -> None:
    """Threat model: a network attacker cannot use DNS to make one host appear to be another."""
    cluster.wait_no_alarms()
    check_backup(cluster)
    first, second, third = hosts = cluster.members
    members, logs = member_ids(cluster), LogCursor(cluster)
    for serial, card in cards_of(cluster.request(first, "get_cluster")).items():
        (owner,) = (host for host in hosts if serial in host.specs)
        assert card["addresses"] == [f"tcp:{owner.name}.{SERVICE}:4420"]
    checks = cluster.console.cli(first, "doctor")
    results = {check["name"]: check["result"] for check in json.loads(checks.out)["checks"]}
    assert {results[name] for name in ("address", "names-storage-2", "from-storage-2")} == {"ok"}

    with cluster.traffic() as traffic:
        with expect_no_impact(cluster, traffic):
            mark = mark_logs()
            publish_names(cluster, [])
            (gateway,) = cluster.gateways
            assert gateway.control is not None
            gateway.control.wait_event("Member discovery failed", SETTLE_SECONDS, after=mark)
        publish_names(cluster, hosts)
        # Two hosts take over another's address, and for a while DNS still has the old ones.
        mark = mark_logs()
        restart_at(cluster, [second.address, third.address, cluster.network.net.host(100)])
        cluster.wait_in_use(set())
        refusal = f"No match found for server name: {second.name}.{SERVICE}"
        first.running.wait_line(refusal, after=mark)
        publish_names(cluster, hosts)
        cluster.wait_healthy()
        traffic.assert_all_hits()

    cluster.wait_no_alarms()
    assert member_ids(cluster) == members
    logs.assert_none(CARD_OUT, PLAN_CHANGED)
    assert not cluster.logged("card removed", after=START)
