"""Missing metrics never make a card sick. Real failures are in ../../faults/test_failure_table.py.

Runs two storage hosts, a witness and a gateway in network namespaces, with a real Prometheus on each host.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from tests.support.cluster_hosts import wait_cycles
from tests.support.netns_cluster.console import cards_of
from tests.support.netns_cluster.fixture import FAST, REQUIRES_NETNS, ClusterFixture, empty_cluster
from tests.support.netns_cluster.host import CardSpec
from tests.support.netns_cluster.monitored_host import MonitoredHost
from tests.support.procs import Mark, mark_logs

pytestmark = REQUIRES_NETNS
HEALTHY, SICK, UNKNOWN = 0, 1, 2
VICTIM, OTHER = "L0P0", "L1P0"
ALL_HEALTHY = {VICTIM: HEALTHY, OTHER: HEALTHY}


class MonitoredCluster:
    """The cluster fixture with named hosts and log helpers."""

    def __init__(self, cluster: ClusterFixture) -> None:
        self.cluster = cluster
        self.storage = self._add("storage-1", CardSpec("L0P0"))
        self.second = self._add("storage-2", CardSpec("L1P0"))
        self.witness = self._add("witness-1")
        cluster.start_hosts(self.hosts)
        self._healed = mark_logs()

    @property
    def hosts(self) -> list[MonitoredHost]:
        return [self.storage, self.second, self.witness]

    def form(self) -> None:
        first, *others = self.hosts
        self.cluster.create_cluster(first)
        for host in others:
            self.cluster.join(host)
        self.cluster.add_gateway("gpu-1")
        self.heal()

    def heal(self) -> None:
        """Undo what a test did, and wait until both cards are healthy."""
        for host in self.hosts:
            host.resume()
        self.cluster.start_hosts(self.hosts)
        for host in self.hosts:
            host.start_prometheus()
        self.cluster.wait_health(ALL_HEALTHY)
        self.cluster.wait_in_use({VICTIM, OTHER})
        self._healed = mark_logs()

    def leader(self) -> MonitoredHost:
        found = self.cluster.leader()
        assert isinstance(found, MonitoredHost)
        return found

    def follower(self) -> MonitoredHost:
        """A storage host that does not lead."""
        leader = self.leader()
        return next(host for host in (self.storage, self.second) if host is not leader)

    def events(self, event: str) -> list[dict[str, Any]]:
        """Return the log events with this name from all hosts since the test began."""
        return self.cluster.logged(event, after=self._healed)

    def marked_sick(self) -> set[str]:
        """Return the serials marked sick since the test began.

        Unknown is not tracked, because slow scrapes on a busy machine can cause it at any time.
        """
        return {event["serial"] for event in self.events("health") if event["health_xdp"] == "sick"}

    def wait_event(
        self, event: str, predicate: Callable[[dict[str, Any]], bool], *, after: Mark
    ) -> dict[str, Any]:
        """Wait until any host logs a matching event."""
        return self.cluster.wait(
            lambda: next(filter(predicate, self.cluster.logged(event, after=after)), None), f"event {event}"
        )

    def wait_cycles(self, count: int) -> None:
        """Wait for the leader to run `count` more cycles."""
        wait_cycles(self.hosts, count)

    def _add(self, name: str, *specs: CardSpec) -> MonitoredHost:
        net = self.cluster.network.add(name)
        host = MonitoredHost.of(net, self.cluster.directory / name, *specs, witness=not specs)
        assert isinstance(host, MonitoredHost)
        self.cluster.hosts[name] = host
        host.configure(**FAST.settings())
        return host


@pytest.fixture(scope="module")
def shared_monitored(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MonitoredCluster]:
    with empty_cluster(tmp_path_factory.mktemp("health")) as cluster:
        monitored = MonitoredCluster(cluster)
        monitored.form()
        yield monitored


@pytest.fixture
def monitored(shared_monitored: MonitoredCluster) -> MonitoredCluster:
    shared_monitored.heal()
    return shared_monitored


def read_json(path: Path) -> Any:
    return json.loads(path.read_text())


def watches(host: MonitoredHost, names: list[str]) -> bool:
    """Return True if the host's card and ping scrape targets are exactly `names`."""
    files = [host.monitoring_dir / "targets" / f"{name}.json" for name in ("cards", "ping")]
    return all([group["labels"]["host"] for group in read_json(file)] == names for file in files)


def test_every_host_watches_all_hosts_and_pings_the_others(monitored: MonitoredCluster) -> None:
    names = [host.name for host in monitored.hosts]
    for host in monitored.hosts:
        monitored.cluster.wait(partial(watches, host, names), f"{host.name} watches all hosts")
        pings = read_json(host.monitoring_dir / "ping-targets.json")
        assert pings["source"] == host.name
        assert {target["host"] for target in pings["targets"]} == {*names} - {host.name}
    cycle = monitored.wait_event(
        "cycle", lambda e: "2 cards: 2 healthy, none changed" in e["summary"], after=mark_logs()
    )
    assert cycle["summary"].startswith("leading")


def test_no_card_is_marked_sick_while_prometheus_is_suspended(
    monitored: MonitoredCluster,
) -> None:
    leader = monitored.leader()
    assert leader.prometheus is not None
    leader.suspend(leader.prometheus.pid)
    monitored.storage.cards[VICTIM].kill()
    document = monitored.cluster.wait_health({VICTIM: UNKNOWN, OTHER: UNKNOWN})
    assert OTHER in monitored.cluster.gateways[0].active_cards()
    assert "timed out" in cards_of(document)[VICTIM]["reason"]
    monitored.wait_cycles(3)
    assert monitored.marked_sick() == set()
    assert len(monitored.events("metrics unavailable")) == 1
    leader.resume()
    monitored.cluster.wait_health({VICTIM: SICK, OTHER: HEALTHY})


def test_suspended_exporter_makes_only_its_card_unknown(monitored: MonitoredCluster) -> None:
    assert monitored.storage.exporter is not None
    monitored.storage.suspend(monitored.storage.exporter.pid)
    document = monitored.cluster.wait_health({VICTIM: UNKNOWN, OTHER: HEALTHY})
    assert "Prometheus cannot scrape" in cards_of(document)[VICTIM]["reason"]
    monitored.wait_cycles(3)
    assert monitored.marked_sick() == set()
    assert monitored.cluster.all_gateways_use({VICTIM, OTHER})


def test_unreachable_witness_is_logged_once_and_changes_no_card(monitored: MonitoredCluster) -> None:
    assert monitored.witness.exporter is not None
    mark = mark_logs()
    monitored.witness.exporter.kill()
    logged = monitored.wait_event("witness unreachable", lambda e: e["subject"] == "witness-1", after=mark)
    assert "Prometheus cannot scrape" in logged["reason"]
    monitored.wait_cycles(3)
    assert len(monitored.events("witness unreachable")) == 1
    assert monitored.marked_sick() == set()
    mark = mark_logs()
    monitored.witness.start_all()
    monitored.wait_event("witness unreachable: resolved", lambda e: e["subject"] == "witness-1", after=mark)


def test_rolling_monitoring_restart_makes_no_card_sick(monitored: MonitoredCluster) -> None:
    for host in monitored.hosts:
        for program in (host.ping, host.exporter, host.prometheus):
            assert program is not None
            program.stop()
        monitored.wait_cycles(1)
        host.start_all()
        host.start_prometheus()
    monitored.cluster.wait_health(ALL_HEALTHY)
    assert monitored.marked_sick() == set()
    assert monitored.cluster.all_gateways_use({VICTIM, OTHER})


def test_new_leader_without_metrics_makes_no_card_sick(monitored: MonitoredCluster) -> None:
    leader, victim = monitored.leader(), monitored.follower()
    (serial,) = victim.specs
    for host in monitored.hosts:
        assert host.prometheus is not None
        host.prometheus.kill()
    victim.cards[serial].kill()
    assert leader.service is not None
    leader.service.stop()
    monitored.cluster.wait(lambda: monitored.leader() is not leader, "another leader")
    monitored.wait_cycles(FAST.warmup_cycles + 4)
    assert monitored.marked_sick() == set()
    monitored.cluster.wait_health({serial: UNKNOWN})
