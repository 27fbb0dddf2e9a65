"""Failures of etcd or cluster hosts must never remove a card from a gateway."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

from controlplane.model.cards import Health
from tests.support.addresses import LoopbackNet
from tests.support.cluster_records import ClusterRecords
from tests.support.etcd import EtcdCluster, run_etcd
from tests.support.grpc_peers import ClusterHost, RecordingDataplane, serials
from tests.support.pod import Pod
from tests.support.procs import START, Program, mark_logs, wait_until


class Deployment:
    """Two cluster hosts, the control process and the dataplane of one pod."""

    def __init__(self, directory: Path, net: LoopbackNet, etcd: EtcdCluster, stack: ExitStack) -> None:
        self.etcd = etcd
        self.records = ClusterRecords(etcd.members[0], str(uuid4()))
        self.records.create()
        for serial in ("L0P0", "L0P1", "L1P0"):
            self.records.join(serial)
        self.first = ClusterHost(net.host(101), self.records.uuid, etcd.endpoints)
        self.second = ClusterHost(net.host(102), self.records.uuid, etcd.endpoints)
        self.pod = Pod(directory, [self.first.entry, self.second.entry])
        self.dataplane = RecordingDataplane(self.pod.socket)
        for stop in (self.first.stop, self.second.stop, self.dataplane.stop, self.pod.stop):
            stack.callback(stop)

    def start(self) -> None:
        """Start the control process and wait for a plan with three cards."""
        self.pod.start()
        self.dataplane.wait_plan(lambda plan: len(serials(plan)) == 3, "a plan of three cards")


@pytest.fixture
def deployment(tmp_path: Path, loopback_net: LoopbackNet, etcd: EtcdCluster) -> Iterator[Deployment]:
    with ExitStack() as stack:
        yield Deployment(tmp_path / "pod", loopback_net, etcd, stack)


@pytest.fixture
def replicated(tmp_path: Path, loopback_net: LoopbackNet, etcd_cluster: EtcdCluster) -> Iterator[Deployment]:
    """A deployment with a private three-member etcd for fault injection."""
    with ExitStack() as stack:
        yield Deployment(tmp_path / "pod", loopback_net, etcd_cluster, stack)


def test_quorum_loss_keeps_the_plan(replicated: Deployment) -> None:
    replicated.start()
    applied = len(replicated.dataplane.applied)
    for member in replicated.etcd.members:
        member.running.suspend()
    fingerprint = replicated.dataplane.applied[-1].fingerprint

    def logged_stale() -> bool:
        """A mark could miss the event: on a busy machine, the gateway may be stale before the fault."""
        changes = outage_events(replicated.pod.running)[-1:]
        return [(e["event"], e.get("fingerprint")) for e in changes] == [("Cluster stale", fingerprint)]

    wait_until(logged_stale, "the gateway logs that it keeps its plan")
    replicated.pod.wait_status("xkv_gateway_cluster_answered", 0)
    calls = replicated.first.calls
    wait_until(lambda: replicated.first.calls >= calls + 2, "several polls went by")
    assert len(replicated.dataplane.applied) == applied
    replicated.pod.wait_status("xkv_gateway_storage_groups_active", 3)
    mark = mark_logs()
    for member in replicated.etcd.members:
        member.running.resume()
    replicated.pod.wait_status("xkv_gateway_cluster_answered", 1)
    replicated.pod.running.wait_event("Cluster answered again", after=mark)
    assert_outages_logged_once(replicated.pod.running)
    assert len(replicated.dataplane.applied) == applied


def outage_events(program: Program) -> list[dict[str, Any]]:
    return [e for e in program.events() if e["event"] in {"Cluster stale", "Cluster answered again"}]


def assert_outages_logged_once(program: Program) -> None:
    """Each outage and each recovery is logged exactly once. An election may have begun another outage."""
    logged = [event["event"] for event in outage_events(program)]
    assert logged == (["Cluster stale", "Cluster answered again"] * len(logged))[: len(logged)]


def test_changes_arrive_with_one_member_suspended(replicated: Deployment) -> None:
    replicated.start()
    replicated.etcd.leader().running.suspend()
    card = replicated.records.cards["L0P0"]
    replicated.records.member = replicated.etcd.leader()
    replicated.records.health(card, Health.SICK)
    replicated.dataplane.wait_plan(lambda plan: "L0P0" not in serials(plan), "the sick card is out")


def test_host_with_empty_etcd_causes_failover(deployment: Deployment, tmp_path: Path) -> None:
    """The first host still names our cluster, but its etcd is a new and empty one."""
    deployment.start()
    deployment.pod.stop()
    applied = len(deployment.dataplane.applied)
    with run_etcd(tmp_path / "empty") as empty:
        deployment.first.endpoints = empty.endpoints
        _expect_failover(deployment, "no readable cluster configuration")
    assert len(deployment.dataplane.applied) == applied


def test_wiped_member_removes_no_card(deployment: Deployment, tmp_path: Path) -> None:
    with run_etcd(tmp_path / "wiped") as wiped:
        endpoints = [*wiped.endpoints, *deployment.etcd.endpoints]
        deployment.first.endpoints = deployment.second.endpoints = endpoints
        deployment.start()
        deployment.pod.running.wait_event("Cluster answered again", after=START)
        deployment.records.health(deployment.records.cards["L0P0"], Health.SICK)
        deployment.dataplane.wait_plan(lambda plan: "L0P0" not in serials(plan), "the good members are read")


def _expect_failover(deployment: Deployment, reason: str) -> None:
    """Restart the gateway and expect it to reject the first host, then use the second."""
    program = deployment.pod.start(cluster_etcd_timeout_ms=30_000)  # A timeout would hide the reason.
    assert reason in program.wait_event("Cluster stale", after=START)["why"]
    program.wait_event("Cluster answered again", after=START)
    names = [event["event"] for event in program.events()]
    assert names.index("Cluster stale") < names.index("Cluster answered again")
    deployment.pod.wait_status("xkv_gateway_cluster_answered", 1)
    deployment.pod.wait_status("xkv_gateway_storage_groups_active", 3)


def test_switching_cluster_requires_accept_cluster_uuid(deployment: Deployment, tmp_path: Path) -> None:
    deployment.start()
    deployment.pod.stop()
    with run_etcd(tmp_path / "other") as other:
        records = ClusterRecords(other.members[0], str(uuid4()))
        records.create()
        records.join("X0P0")
        for host in (deployment.first, deployment.second):
            host.uuid, host.endpoints = records.uuid, other.endpoints
        program = deployment.pod.start()
        program.wait_event("Cluster stale", after=START)
        assert deployment.dataplane.plan is not None
        assert deployment.dataplane.plan.cluster_uuid == deployment.records.uuid
        deployment.pod.stop()
        program = deployment.pod.start(accept_cluster_uuid=records.uuid)
        plan = deployment.dataplane.wait_plan(
            lambda plan: serials(plan) == {"X0P0"}, "the other cluster's card"
        )
        assert plan.cluster_uuid == records.uuid
        assert program.wait_event("Cluster pinned", after=START)["cluster_uuid"] == records.uuid


def test_hosts_are_not_needed_after_member_discovery(deployment: Deployment) -> None:
    deployment.start()
    deployment.first.stop()
    deployment.second.stop()
    deployment.records.health(deployment.records.cards["L0P1"], Health.SICK)
    deployment.dataplane.wait_plan(lambda plan: "L0P1" not in serials(plan), "the sick card is out")


def test_restart_during_outage_keeps_the_plan(deployment: Deployment) -> None:
    deployment.start()
    deployment.pod.stop()
    plan = deployment.dataplane.plan
    assert plan is not None
    deployment.first.stop()
    deployment.second.stop()
    program = deployment.pod.start()
    assert program.wait_event("Cluster stale", after=START)["fingerprint"] == plan.fingerprint
    deployment.pod.wait_status("xkv_gateway_plan_in_sync", 1)
    assert deployment.dataplane.plan == plan
