"""Hosts and cards join and leave while two gateways serve traffic."""

from __future__ import annotations

from tests.support.netns_cluster.checks import (
    CARD_IN,
    CARD_OUT,
    PLAN_CHANGED,
    LogCursor,
    assert_expected_slots,
    expect_no_impact,
    new_serial,
)
from tests.support.netns_cluster.fixture import REQUIRES_NETNS, ClusterFixture
from tests.support.netns_cluster.host import CardSpec, StorageHost
from tests.support.procs import Mark, mark_logs

pytestmark = REQUIRES_NETNS
SECURE = True
# Time for a learner to catch up.
HOST_SETTINGS = {"AWC_LEARNER_SECONDS": "10"}

# etcd treats a learner with 90 % of the raft log as caught up, so it must miss more than 10 %.
WRITES = 2000


def test_slot_move_is_the_same_on_all_gateways_and_costs_no_hits(
    cluster: ClusterFixture, extra_host: StorageHost
) -> None:
    cluster.join(extra_host)
    logs = LogCursor(cluster)
    with cluster.traffic() as traffic, traffic.expect_all_hits():
        extra_host.start_card(CardSpec(new_serial(cluster.serials, displaces=True)))
        moved = logs.wait_all(PLAN_CHANGED)
        cluster.wait_in_use(cluster.serials)
    assert_expected_slots(cluster)
    assert len({str(event["moved"]) for event in moved}) == 1
    for gateway in cluster.gateways:
        assert gateway.metrics()["xkv_gateway_cluster_slots_moved", ""] >= 1


def test_removed_host_keeps_its_slots_and_data(cluster: ClusterFixture) -> None:
    host, via, fingerprint = cluster.hosts["storage-3"], cluster.hosts["storage-1"], cluster.wait_same_plan()
    with cluster.traffic() as traffic:
        logs = LogCursor(cluster)
        with traffic.expect_card_lost("L2P0"):
            cluster.console.cli(via, "remove_node", "-n", host.name).document()
            out = logs.wait_all(CARD_OUT, "L2P0")
            cluster.wait_in_use({"L0P0", "L1P0"})
        assert {event["reason"] for event in out} == {"host disabled"}
        document = cluster.wait(lambda: cluster.console.get_cluster(via), "get_cluster succeeds")
        assert {h["host"]: h["enabled"] for h in document["hosts"]}[host.name] == 0
        assert cluster.wait_same_plan() == fingerprint, "a removed host's cards keep their slots"
        cluster.add_node(host, via)
        logs.wait_all(CARD_IN, "L2P0")
        cluster.wait_in_use(cluster.serials)
        traffic.assert_all_hits()
    cluster.wait_healthy()


def removal_reason(cluster: ClusterFixture, learner: str, after: Mark) -> str | None:
    events = cluster.logged("learner timed out", after=after)
    return next((str(e["reason"]) for e in events if e["host"] == learner), None)


def member_id(cluster: ClusterFixture, name: str) -> str | None:
    document = cluster.console.get_members(cluster.members[0])
    members = document["members"] if document else []
    return next((str(member["member_id"]) for member in members if member["host"] == name), None)


def test_lagging_learner_is_removed_and_rejoins(cluster: ClusterFixture, extra_host: StorageHost) -> None:
    cluster.join(extra_host)
    cluster.wait_healthy()
    before = cluster.wait(lambda: member_id(cluster, extra_host.name), "the learner")
    with cluster.traffic() as traffic, expect_no_impact(cluster, traffic):
        mark = mark_logs()
        for other in cluster.members:
            if other is not extra_host:
                cluster.network.cut_raft(extra_host.net, other.net)
        cluster.console.write_keys(cluster.members[0], WRITES)
        reason = cluster.wait(
            lambda: removal_reason(cluster, extra_host.name, mark), "the leader removes the learner"
        )
        assert "did not catch up within" in reason
        cluster.wait(lambda: not member_id(cluster, extra_host.name), "the learner is gone")
        cluster.wait_quorum(3, 1)
        document = cluster.wait(cluster.get_cluster, "get_cluster succeeds")
        assert {host["host"]: host["enabled"] for host in document["hosts"]}[extra_host.name] == 1
        cluster.network.heal()
        cluster.wait(lambda: member_id(cluster, extra_host.name) not in {None, before}, "the host rejoins")
        cluster.wait_healthy()
