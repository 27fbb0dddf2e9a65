"""`clustercli drain_host` around the restart of a real host."""

from __future__ import annotations

from akv.cli.local.cluster import LocalCluster
from tests.support.blocks import count_hits, store_blocks
from tests.support.cli import cli, query

SETTINGS = {"lookup_timeout_ms": 30_000, "io_timeout_ms": 60_000, "cluster_etcd_timeout_ms": 5000}


def test_dialogs_survive_a_restart_and_only_the_operators_drain_remains() -> None:
    with (
        LocalCluster(cards=4, hosts=2, settings=SETTINGS) as cluster,
        cluster.gateway.connect(timeout=60) as client,
    ):
        host = cluster.hosts[1]
        planned, taken_over = cluster.cards[1::2]

        def wait_draining(*serials: str) -> None:
            cluster.wait_until(
                lambda: set(cluster.gateway.status().draining_serials) == set(serials),
                f"the gateway to drain exactly {serials}",
            )

        def drain() -> None:
            # The gateway's last report may still be from before it connected to the other host's cards,
            # and a card that has just restarted may still be listed as stopped.
            cluster.wait_until(
                lambda: len(query(cluster, "drain_host", "-n", host.name, "--seconds", "0")["serials"]) == 2,
                "the drain",
            )
            wait_draining(planned.serial, taken_over.serial)

        assert cli(cluster, "drain_host", "-n", "nowhere").returncode == 1
        drain()
        assert query(cluster, "drain_host", "-n", host.name, "--undo")["state"] == "not_draining"
        wait_draining()

        drain()
        assert query(cluster, "drain_host", "--seconds", "3600")["state"] == "no_receiver"
        wait_draining()

        drain()
        planned.kill()
        planned.start()  # usually too quickly to be listed as stopped
        wait_draining(taken_over.serial)
        query(cluster, "drain_host", "-n", host.name, "--undo")
        wait_draining()

        dialogs = [store_blocks(client, 3) for _ in range(100)]
        drain()
        query(cluster, "cards", "drain", taken_over.serial)
        assert all(count_hits(client, dialog) == 3 for dialog in dialogs)
        cluster.wait_until(lambda: not client.stats()["prefix_copies_pending"], "the copies")
        assert client.stats()["drained_blocks"] > 0

        for process in (host.service, planned, taken_over):
            process.kill()
        cluster.wait_active()
        assert all(count_hits(client, dialog) == 3 for dialog in dialogs)

        for process in (planned, taken_over, host.service):
            process.start()
        cluster.wait_active()
        wait_draining(taken_over.serial)
