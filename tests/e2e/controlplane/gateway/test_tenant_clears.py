"""Tenants in a cluster: their figures and clears, and what a prune or a restore keeps."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path

from akv_client import Client, TokenSource

from akv.cli.local.cluster import LocalCluster
from tests.support.blocks import count_hits, store_blocks
from tests.support.cli import cli, query

SETTINGS = {"lookup_timeout_ms": 30_000, "io_timeout_ms": 60_000, "cluster_etcd_timeout_ms": 5000}
Blocks = dict[str, dict[bytes, bytes]]


def store(client: Client, *tenants: str) -> Blocks:
    return {tenant: store_blocks(client.for_tenant(tenant), 4) for tenant in tenants}


def hitting(client: Client, blocks: Blocks) -> set[str]:
    return {tenant for tenant, stored in blocks.items() if count_hits(client.for_tenant(tenant), stored)}


def wait_in_use(cluster: LocalCluster, tenant: str, gateways: int) -> None:
    expected = {"tenant": tenant, "gateways": gateways, "gateways_behind": 0}.items()
    cluster.wait_until(
        lambda: any(expected <= row.items() for row in query(cluster, "namespace", "list")["tenants"]),
        f"{tenant} to be in use on {gateways} gateways",
    )


def test_clears_reach_every_gateway_and_a_prune_keeps_the_tenants_in_use() -> None:
    with LocalCluster(cards=1, hosts=2, gateways=2, settings=SETTINGS) as cluster, ExitStack() as stack:
        first, second = (stack.enter_context(gateway.connect("chat")) for gateway in cluster.gateways)
        blocks = store(first, "by-admin", "by-client", "kept")
        assert hitting(second, blocks) == blocks.keys()
        wait_in_use(cluster, "kept", 2)
        for client in (first, second):
            client.for_tenant("kept").count_prompt_tokens({TokenSource.COMPUTED: 7})

        def is_counted() -> bool:
            rows = {row["tenant"]: row for row in query(cluster, "stats")["tenants"]}
            return (
                "kept" in rows
                and rows["kept"]["prompt_tokens"]["computed"] == 14
                and rows["kept"]["used_bytes"] > 0
            )

        cluster.wait_until(is_counted, "the tenant's figures")
        assert "kept" in cli(cluster, "--output=table", "stats").stdout

        assert query(cluster, "namespace", "clear", "chat", "--tenant", "by-admin")["tenant"] == "by-admin"
        assert first.for_tenant("by-client").clear_namespace()
        cluster.wait_until(
            lambda: hitting(first, blocks) == hitting(second, blocks) == {"kept"}, "the clears"
        )
        later = store(first, "by-admin")
        for tenant in blocks:
            wait_in_use(cluster, tenant, 2)

        default = cluster.gateway.plan().generations.default_generation
        assert query(cluster, "namespace", "prune", "--yes") == {"freed": 2, "kept": 1, "kept_tenants": 3}
        cluster.wait_until(
            lambda: all(each.plan().generations.default_generation != default for each in cluster.gateways),
            "the prune",
        )
        assert (hitting(second, blocks), hitting(second, later)) == ({"kept"}, {"by-admin"})

        query(cluster, "namespace", "clear", "chat")
        cluster.wait_until(lambda: not hitting(second, blocks | later), "the namespace's clear")


def test_a_restore_revives_no_tenant_and_keeps_those_in_use(tmp_path: Path) -> None:
    backup = str(tmp_path / "backup.zip")
    with LocalCluster(cards=1, hosts=1, gateways=1, settings=SETTINGS) as cluster, ExitStack() as stack:
        with cluster.gateway.connect("chat") as earlier:
            idle = store(earlier, "idle")
        cluster.gateway.dataplane.stop()
        cluster.gateway.start()
        cluster.wait_active()
        running = stack.enter_context(cluster.gateway.connect("chat"))
        blocks = store(running, "kept", "cleared")
        query(cluster, "backup", backup)
        for tenant in ("idle", "cleared"):
            query(cluster, "namespace", "clear", "chat", "--tenant", tenant)
        cluster.wait_until(lambda: hitting(running, blocks) == {"kept"}, "the clears")
        query(cluster, "restore", "--yes", backup)

        new = cluster.add_gateway()
        cluster.wait_active()
        reader = stack.enter_context(new.connect("chat"))

        def is_shared() -> bool:
            assert hitting(running, blocks) == {"kept"}
            found = hitting(reader, blocks | idle)
            assert found <= {"kept"}
            return bool(found)

        cluster.wait_until(is_shared, "the new gateway to share the kept tenant")
        assert not hitting(running, idle)
