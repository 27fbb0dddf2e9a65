"""Hosts whose inbound etcd peer port is blocked, before and after their promotion."""

from __future__ import annotations

from pathlib import Path

from tests.support.netns_cluster.fixture import REQUIRES_NETNS, ClusterFixture, empty_cluster
from tests.support.runbook import follow_runbook

pytestmark = [*REQUIRES_NETNS]

BLOCK_PEER_PORT = (
    "table inet filter { chain input { type filter hook input priority 0; tcp dport 2380 drop; }; }"
)


def wait_quorum(cluster: ClusterFixture, members: int, tolerated_failures: int) -> None:
    expected = {"members": members, "tolerated_failures": tolerated_failures}
    cluster.wait(lambda: (cluster.get_cluster() or {}).get("etcd_quorum") == expected, f"{expected}")


def test_no_promotion_until_the_peer_port_is_open(tmp_path: Path) -> None:
    with (
        empty_cluster(tmp_path) as cluster,
        follow_runbook("peer-connectivity.md", cluster.hosts, tmp_path) as runbook,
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
        assert reason in runbook.step(code=1)
        wait_quorum(cluster, 1, 0)

        runbook.step(peers)
        cluster.join(third)
        held = "storage-3 cannot be promoted: storage-"
        first.running.wait_event(
            "cycle", 60, lambda e: held in e["summary"] and "cannot reach" in e["summary"]
        )
        wait_quorum(cluster, 2, 0)
        runbook.repeat(peers, on=third.name)
        wait_quorum(cluster, 3, 1)
        cluster.wait_no_alarms()
        assert "tolerates 1 failures" in runbook.step()

        cluster.network.cut_raft(second.net, third.net)
        wait_quorum(cluster, 3, 0)
        cluster.network.heal()
        wait_quorum(cluster, 3, 1)
        first.power_off()
        cluster.wait(lambda: cluster.leader() is not first, "another leader")
        wait_quorum(cluster, 3, 0)
