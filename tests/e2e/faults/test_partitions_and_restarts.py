"""Suspensions, network partitions, clock jumps and restarts, on a cluster with mutual TLS."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator

import pytest

from tests.support.cluster_hosts import START_SECONDS
from tests.support.netns_cluster.checks import (
    CARD_OUT,
    LogCursor,
    assert_single_leader,
    expect_no_impact,
)
from tests.support.netns_cluster.fixture import CLUSTER, REQUIRES_NETNS, ClusterFixture
from tests.support.netns_cluster.gateway import is_fresh
from tests.support.netns_cluster.host import StorageHost, running
from tests.support.procs import START, mark_logs

pytestmark = REQUIRES_NETNS
SECURE = True


@pytest.fixture(autouse=True)
def single_leader(cluster: ClusterFixture) -> Iterator[None]:
    """Check after each test that two hosts never led at once."""
    yield
    assert_single_leader(cluster)


def other_hosts(cluster: ClusterFixture, host: StorageHost) -> list[StorageHost]:
    return [other for other in cluster.members if other is not host]


def wait_other_leader(cluster: ClusterFixture, old: StorageHost) -> StorageHost:
    via = other_hosts(cluster, old)[0]
    return cluster.wait(lambda: _new_leader(cluster, via, old), f"a leader other than {old.name}")


def _new_leader(cluster: ClusterFixture, via: StorageHost, old: StorageHost) -> StorageHost | None:
    document = cluster.console.get_cluster(via)
    name = document["leader"] if document else ""
    return cluster.hosts[name] if name and name != old.name else None


@pytest.mark.parametrize("with_etcd", [False, True], ids=["service", "service and etcd"])
def test_suspended_leader_is_replaced(cluster: ClusterFixture, with_etcd: bool) -> None:
    leader = cluster.leader()
    assert leader.service is not None
    with cluster.traffic() as traffic, expect_no_impact(cluster, traffic):
        leader.suspend(leader.service.pid, *([leader.wait_etcd()] if with_etcd else []))
        wait_other_leader(cluster, leader)
        traffic.wait_pass()
        mark = mark_logs()
        leader.resume()
        leader.service.wait_event("leadership lost", after=mark)
        cluster.wait_healthy()
        assert with_etcd or cluster.leader() is not leader


def test_gateways_cut_from_the_leader_read_through_other_members(cluster: ClusterFixture) -> None:
    leader = cluster.leader()
    with cluster.traffic() as traffic, expect_no_impact(cluster, traffic):
        for gateway in cluster.gateways:
            cluster.network.cut(leader.net, gateway.net, control_only=True)
        for _ in range(3):
            traffic.wait_pass()
        cluster.wait(lambda: all(map(is_fresh, cluster.gateways)), "every gateway reads the cluster")
        assert cluster.leader() is leader


def test_card_unreachable_from_one_gateway_stays_in_service_elsewhere(cluster: ClusterFixture) -> None:
    host, (partitioned, other) = cluster.hosts["storage-2"], cluster.gateways
    with cluster.traffic() as traffic:
        logs = LogCursor(cluster)
        cluster.network.cut(host.net, partitioned.net)
        cluster.wait(
            lambda: partitioned.active_cards() == {"L0P0", "L2P0"},
            "the gateway that is cut off uses the others",
        )
        traffic.wait_pass()
        assert other.active_cards() == cluster.serials
        assert partitioned.fingerprint() == other.fingerprint()
        cluster.wait_health({"L1P0": 0})
        cluster.network.heal()
        cluster.wait_in_use(cluster.serials)
        logs.assert_none(CARD_OUT)


@pytest.mark.parametrize("direction", ["outgoing", "incoming", "both"])
def test_partitioned_leader_is_replaced(cluster: ClusterFixture, direction: str) -> None:
    leader = cluster.leader()
    with cluster.traffic() as traffic, expect_no_impact(cluster, traffic):
        for other in other_hosts(cluster, leader):
            if direction != "incoming":
                cluster.network.cut_one_way(leader.net, other.net)
            if direction != "outgoing":
                cluster.network.cut_one_way(other.net, leader.net)
        wait_other_leader(cluster, leader)
        traffic.wait_pass()
        cluster.network.heal()
        cluster.wait_healthy()


@pytest.mark.parametrize("days", [400, -400])
def test_clock_jump_beyond_certificate_validity_has_no_impact(cluster: ClusterFixture, days: int) -> None:
    leader, gateway = cluster.leader(), cluster.gateways[0]
    with cluster.traffic() as traffic, expect_no_impact(cluster, traffic):
        for victim in (leader, gateway):
            victim.clock.set(days * 86400.0)
        mark = mark_logs()
        cluster.wait(lambda: len(cluster.logged("cycle", after=mark)) > 12, "more leader cycles")
        traffic.wait_pass()
        assert gateway.control is not None
        gateway.control.kill()  # Force a new TLS handshake.
        gateway.start()
        traffic.wait_pass()
        for victim in (leader, gateway):
            victim.clock.set(0)
        cluster.wait_healthy()


def test_host_booting_with_a_wrong_clock_waits_for_it_to_be_set(cluster: ClusterFixture) -> None:
    host = cluster.hosts["storage-2"]
    assert host.service is not None
    with cluster.traffic() as traffic, expect_no_impact(cluster, traffic):
        host.service.stop()
        host.clock.set(-400 * 86400.0)
        host.spawn().wait_event("network listeners not started", START_SECONDS, after=START)
        assert running(host.service)
        host.clock.set(0)
        cluster.wait_healthy()


def test_health_verdicts_ignore_the_wall_clock(cluster: ClusterFixture) -> None:
    """The backward step stays within the five minutes by which certificates are backdated."""
    leader, host = cluster.leader(), cluster.hosts["storage-2"]
    with cluster.traffic() as traffic:
        leader.clock.set(-200.0)
        host.report_sick("L1P0")
        cluster.wait_in_use({"L0P0", "L2P0"})
        leader.clock.set(3600.0)
        host.restore_card_cli()
        cluster.wait_in_use(cluster.serials)
        traffic.wait_pass()


def test_data_survives_killing_every_process_during_writes(cluster: ClusterFixture) -> None:
    fingerprint = cluster.wait_same_plan()
    with cluster.traffic() as readers, cluster.traffic(populate=False, pause_seconds=0.01) as writers:
        for stream in writers.streams:
            stream.wait_requests(1)
        kill_everything(cluster)
        cluster.heal()
        for traffic in (readers, writers):
            traffic.wait_connected()
            traffic.wait_pass()
            traffic.assert_all_hits()
    assert cluster.wait_same_plan() == fingerprint


def kill_everything(cluster: ClusterFixture) -> None:
    programs = [program for host in cluster.members for program in host.processes()]
    programs += [p for g in cluster.gateways for p in (g.control, g.dataplane) if p is not None]
    for program in programs:
        os.kill(program.pid, signal.SIGKILL)
    for program in programs:
        program.kill()


def test_gateways_ignore_a_wiped_host_that_forms_its_own_cluster(cluster: ClusterFixture) -> None:
    wiped, *others = cluster.members
    assert wiped.service is not None
    with cluster.traffic() as traffic, expect_no_impact(cluster, traffic):
        wiped.service.stop()
        wiped.wipe()
        for other in others:
            cluster.network.cut(wiped.net, other.net)
        wiped.start()
        cluster.console.cli(wiped, "create_cluster", "--name", CLUSTER).document()
        cluster.wait(lambda: cluster.console.get_cluster(wiped), "the wiped host serves a cluster of its own")
        for gateway in cluster.gateways:
            assert gateway.control is not None
            gateway.control.kill()
            gateway.start()
            gateway.control.wait_event("Member discovery failed", after=START)
        cluster.wait(lambda: all(map(is_fresh, cluster.gateways)), "the gateways read the original cluster")
        traffic.wait_pass()
        wiped.service.stop()
        wiped.wipe()
        cluster.network.heal()
        wiped.start()
        cluster.add_node(wiped, others[0])
        cluster.wait_healthy()


def test_rolling_restart(cluster: ClusterFixture) -> None:
    with cluster.traffic() as traffic:
        with expect_no_impact(cluster, traffic):
            for host in cluster.members:
                for program in (host.exporter, host.service):
                    assert running(program)
                    assert program is not None
                    assert program.stop() == 0
                host.start_all()
                cluster.wait_healthy()
            for gateway in cluster.gateways:
                assert gateway.control is not None
                assert gateway.control.stop() == 0
                gateway.start()
        for host in cluster.members:
            for card in tuple(host.cards.values()):
                assert card.stop() == 0
                host.start_all()
                cluster.wait_in_use(cluster.serials)
        for gateway in cluster.gateways:
            assert gateway.dataplane is not None
            assert gateway.dataplane.stop() == 0
            gateway.start()
        cluster.wait_healthy()
        traffic.wait_connected()
        traffic.wait_pass()
        with expect_no_impact(cluster, traffic):
            pass
