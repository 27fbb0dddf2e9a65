"""Hosts whose inbound etcd peer port is blocked, before and after their promotion."""

from __future__ import annotations

import re
from pathlib import Path

from tests.support.netns_cluster.fixture import REQUIRES_NETNS, ClusterFixture, empty_cluster
from tests.support.procs import Mark, mark_logs
from tests.support.runbook import follow_runbook

pytestmark = REQUIRES_NETNS

BLOCK_PEER_PORT = (
    "table inet filter { chain input { type filter hook input priority 0; tcp dport 2380 drop; }; }"
)


def promotion_is_held(cluster: ClusterFixture, learner: str, after: Mark) -> bool:
    summaries = (event["summary"] for event in cluster.logged("cycle", after=after))
    return any(re.search(rf"{learner} cannot be promoted: storage-\d cannot reach", s) for s in summaries)


def test_no_promotion_until_the_peer_port_is_open(tmp_path: Path) -> None:
    with (
        empty_cluster(tmp_path) as cluster,
        follow_runbook("Open the etcd peer port", cluster.hosts, tmp_path) as runbook,
    ):
        first, second, third = hosts = [cluster.new_host(f"storage-{number}") for number in (1, 2, 3)]
        peers = {"PEERS": ",".join(host.address for host in hosts)}
        for host in hosts:
            host.start()
        for host in (second, third):
            host.net.nft(BLOCK_PEER_PORT)
        cluster.create_cluster(first)
        cluster.join(second)
        reason = "storage-1 cannot reach the etcd peer URL of storage-2"
        cluster.wait(
            lambda: reason in cluster.console.cli(third, "add_node", "-n", first.api, seconds=3).err,
            "add_node shows the reason",
        )
        expected = {("peer-unreachable", "storage-2"), ("membership-blocked", "etcd")}
        cluster.wait(lambda: expected <= (cluster.console.alarms(second) or set()), "the alarms")
        runbook.poll(reason, code=1)
        cluster.wait_quorum(1, 0)

        runbook.step(peers)
        mark = mark_logs()
        cluster.join(third)
        cluster.wait(lambda: promotion_is_held(cluster, third.name, mark), "the leader holds the promotion")
        cluster.wait_quorum(2, 0)
        runbook.repeat(peers, on=third.name)
        cluster.wait_quorum(3, 1)
        cluster.wait_no_alarms()
        runbook.poll('"tolerated_failures": 1')

        cluster.network.cut_raft(second.net, third.net)
        cluster.wait_quorum(3, 0)
        cluster.network.heal()
        cluster.wait_quorum(3, 1)
        first.power_off()
        cluster.wait(lambda: cluster.leader() is not first, "another leader")
        cluster.wait_quorum(3, 0)
