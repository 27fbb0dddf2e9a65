"""`clustercli namespace` and `clustercli cards drain` on a cluster with two gateways."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import patch

import grpc
import pytest
from akv_client import Client, Status

from akv.cli.local.cluster import LocalCluster
from akv.v1 import cache_pb2, cache_pb2_grpc
from tests.support.blocks import count_hits, random_keys, store_blocks
from tests.support.cli import cli, query
from tests.support.clock import SkewedClock

Dialog = dict[bytes, bytes]

SETTINGS = {
    "lookup_timeout_ms": 30_000,
    "io_timeout_ms": 60_000,
    "cluster_etcd_timeout_ms": 5000,
    "thread_pool_size": 2,
}


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(cards=3, hosts=1, gateways=2, settings=SETTINGS) as started:
        yield started


def wait_listed(cluster: LocalCluster, name: str, **fields: object) -> None:
    expected = {"name": name, **fields}.items()
    cluster.wait_until(
        lambda: any(expected <= row.items() for row in query(cluster, "namespace", "list")["namespaces"]),
        f"namespace list to show {dict(expected)}",
    )


def wait_drained(cluster: LocalCluster, serial: str, blocks_moved: int) -> None:
    def settled() -> bool:
        drain = query(cluster, "cards", "drain", serial)
        progress = {"blocks_moved": blocks_moved, "copies_pending": 0, "copies_failed": 0}
        return bool(drain["gateways"] == 2 and drain["progress"] == progress)

    cluster.wait_until(settled, f"both gateways to drain {serial}")
    # The reports may be left over from an earlier drain of this card.
    cluster.wait_until(
        lambda: all(serial in gateway.status().draining_serials for gateway in cluster.gateways),
        f"both dataplanes to drain {serial}",
    )


def extend(client: Client, dialog: Dialog, blocks: int) -> Dialog:
    new = {key: os.urandom(9000) for key in random_keys(blocks)}
    assert set(client.put(list(new), list(new.values()), prefix=list(dialog))) == {Status.OK}
    return dialog | new


def test_an_operators_clear_reaches_running_and_new_gateways(cluster: LocalCluster) -> None:
    first, second = cluster.gateways
    name = "team/llama 3"
    with first.connect(name) as writer, second.connect(name) as reader, first.connect("other") as other:
        blocks, others = store_blocks(writer, 8), store_blocks(other, 8)
        assert count_hits(reader, blocks) == 8
        wait_listed(cluster, name, gateways=2, generation="")
        generation = query(cluster, "namespace", "clear", name)["generation"]
        wait_listed(cluster, name, gateways=2, gateways_behind=0, generation=generation)
        assert name in cli(cluster, "namespace", "list").stdout
        assert (count_hits(writer, blocks), count_hits(reader, blocks), count_hits(other, others)) == (
            0,
            0,
            8,
        )
        fresh = store_blocks(writer, 8)

    second.dataplane.kill()
    (second.directory / "namespace_generations").unlink()
    second.start()
    cluster.wait_active()
    with second.connect(name) as reader:
        assert (count_hits(reader, blocks), count_hits(reader, fresh)) == (0, 8)


@pytest.mark.parametrize("cluster_down", [False, True])
def test_a_clients_clear_reaches_the_other_gateway(cluster: LocalCluster, cluster_down: bool) -> None:
    service = cluster.hosts[0].service
    with cluster.gateways[0].connect("rl") as engine, cluster.gateways[1].connect("rl") as remote:
        blocks = store_blocks(engine, 4)
        assert count_hits(remote, blocks) == 4
        if cluster_down:
            service.stop()
        assert engine.clear_namespace()
        assert count_hits(engine, blocks) == 0
        fresh = store_blocks(engine, 4)
        service.start()
        cluster.wait_until(lambda: count_hits(remote, fresh) == 4, "the clear to spread")
        assert count_hits(remote, blocks) == 0


def test_a_clear_on_a_cut_off_gateway_with_a_slow_clock_hides_later_blocks(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    """Threat model: a gateway cannot undo a namespace clear through a wrong clock or a network partition."""
    first, second = cluster.gateways
    clock = SkewedClock(tmp_path / "clock")
    second.dataplane.kill()
    with patch.dict(os.environ, clock.environment):
        clock.set(-20)
        second.start()
    cluster.wait_active()
    with first.connect("skewed") as engine, second.connect("skewed") as cut_off:
        second.control.suspend()
        try:
            assert engine.clear_namespace()
            between = store_blocks(engine, 4)
            cluster.wait_until(lambda: "skewed" in first.plan().generations.namespaces, "the first clear")
            assert cut_off.clear_namespace()
        finally:
            second.control.resume()
        cluster.wait_until(lambda: count_hits(engine, between) == 0, "the second clear to spread")
        cluster.wait_until(lambda: count_hits(cut_off, store_blocks(engine, 1)), "a shared generation")
        assert (count_hits(engine, between), count_hits(cut_off, between)) == (0, 0)


def test_the_clears_of_1100_namespaces_spread_and_a_prune_frees_them(cluster: LocalCluster) -> None:
    first, second = cluster.gateways
    with grpc.insecure_channel(cluster.hosts[0].endpoint) as channel:
        for start in range(0, 1100, 100):
            clears = dict.fromkeys(map(str, range(start, start + 100)), "f" * 32)
            request = cache_pb2.RecordClearsRequest(clears=clears)
            cache_pb2_grpc.CacheServiceStub(channel).RecordClears(request, timeout=60)
    with first.connect("idle") as engine, second.connect("idle") as remote:
        old = store_blocks(engine, 4)
        assert engine.clear_namespace()
        cluster.wait_until(lambda: count_hits(remote, old) == 0, "the clear to spread")
    with first.connect("busy") as engine, second.connect("busy") as remote:
        kept = store_blocks(engine, 4)
        wait_listed(cluster, "busy", gateways=2, gateways_behind=0)
        wait_listed(cluster, "idle", gateways=0)
        assert query(cluster, "namespace", "prune", "--yes")["freed"] > 1100
        cluster.wait_until(lambda: set(second.plan().generations.namespaces) == {"busy"}, "the prune")
        with second.connect("idle") as returning:
            assert (count_hits(remote, kept), count_hits(returning, old)) == (4, 0)


def test_a_restore_revives_no_block_and_keeps_those_of_running_engines(tmp_path: Path) -> None:
    """Threat model: without abusing the CA key or etcd, a host cannot make cleared blocks visible again by
    restoring a backup.
    """
    backup = str(tmp_path / "backup.zip")
    with LocalCluster(cards=1, hosts=1, gateways=1, settings=SETTINGS) as cluster, ExitStack() as stack:
        running = cluster.gateway
        clients = {name: stack.enter_context(running.connect(name)) for name in ("kept", "cleared", "idle")}
        blocks = {name: store_blocks(client, 4) for name, client in clients.items()}
        query(cluster, "backup", backup)
        for name in ("cleared", "idle"):
            query(cluster, "namespace", "clear", name)
        cluster.wait_until(lambda: count_hits(clients["idle"], blocks["idle"]) == 0, "the clears")
        clients["idle"].close()
        query(cluster, "restore", "--yes", backup)

        new = cluster.add_gateway()
        cluster.wait_active()
        readers = {name: stack.enter_context(new.connect(name)) for name in blocks}

        def shared() -> bool:
            assert count_hits(clients["kept"], blocks["kept"]) == 4
            assert count_hits(clients["cleared"], blocks["cleared"]) == 0
            assert not any(count_hits(readers[name], blocks[name]) for name in ("cleared", "idle"))
            return count_hits(readers["kept"], blocks["kept"]) == 4

        cluster.wait_until(shared, "the new gateway to share the kept namespace")
        cluster.wait_until(lambda: count_hits(readers["cleared"], store_blocks(clients["cleared"], 1)), "all")
        assert shared()


def test_bad_names_are_refused(cluster: LocalCluster) -> None:
    for name in ("", "é" * 65):
        assert cli(cluster, "namespace", "clear", name).returncode == 2
    outcome = cli(cluster, "cards", "drain", "NOPE")
    assert outcome.returncode == 1
    assert "failed on storage-1" in outcome.stderr


def test_a_mistyped_clear_fails_and_that_of_a_namespace_without_blocks_does_not(
    cluster: LocalCluster,
) -> None:
    with cluster.gateway.connect("without-blocks"):
        wait_listed(cluster, "without-blocks", gateways=1)

    def is_unreported() -> bool:
        listing = query(cluster, "namespace", "list")
        names = [row["name"] for row in listing["namespaces"]]
        return not listing["gateways_unknown"] and "without-blocks" not in names

    cluster.wait_until(is_unreported, "the gateways' reports without the namespace")
    for _ in range(2):
        assert query(cluster, "namespace", "clear", "without-blocks")["used"]
        outcome = cli(cluster, "namespace", "clear", "without-block")
        assert outcome.returncode == 1
        assert outcome.stderr.endswith("similar namespaces: 'without-blocks'\n")


def test_the_last_card_cannot_drain_and_a_drain_can_be_undone(cluster: LocalCluster) -> None:
    *drained, last = cluster.cards
    for card in drained:
        wait_drained(cluster, card.serial, 0)
    assert cli(cluster, "cards", "drain", last.serial).returncode == 1
    for view in ("cards", "plan", "get_cluster"):
        assert cli(cluster, "--output=table", view).stdout.count("(draining)") == 2

    def cards_written() -> list[bool]:
        before = [card.stats()["keys"] for card in cluster.cards]
        with cluster.gateway.connect() as client:
            for _ in range(100):
                store_blocks(client, 1)
        return [card.stats()["keys"] > keys for card, keys in zip(cluster.cards, before, strict=True)]

    assert cards_written() == [False, False, True]
    for card in drained:
        assert not query(cluster, "cards", "drain", card.serial, "--undo")["draining"]
    cluster.wait_until(lambda: not any(g.status().draining_serials for g in cluster.gateways), "the undo")
    assert cards_written() == [True, True, True]


def test_stopping_a_drained_card_loses_only_idle_dialogs(cluster: LocalCluster) -> None:
    card = cluster.cards[0]
    with (
        cluster.gateways[0].connect("chat", timeout=60) as first,
        cluster.gateways[1].connect("chat", timeout=60) as second,
    ):

        def wait_for_copies() -> None:
            cluster.wait_until(
                lambda: not any(c.stats()["prefix_copies_pending"] for c in (first, second)), "the copies"
            )

        system_prompt = extend(first, {}, 4)
        idle, looked_up, read, continued = (
            [extend(first, system_prompt if i % 4 == 0 else {}, 3) for i in range(count)]
            for count in (80, 400, 40, 40)
        )
        assert all(count_hits(second, dialog) == len(dialog) for dialog in read)
        wait_for_copies()
        wait_drained(cluster, card.serial, 0)
        keys_on_card = card.stats()["keys"]

        burst = [first.submit_match_prefix(list(dialog)) for dialog in looked_up]
        assert [lookup.result() for lookup in burst] == [len(dialog) for dialog in looked_up]
        assert all(count_hits(second, dialog) == len(dialog) for dialog in read)
        continued = [extend(second, dialog, 2) for dialog in continued]
        wait_for_copies()
        wait_drained(cluster, card.serial, first.stats()["drained_blocks"] + second.stats()["drained_blocks"])
        assert "2 of 2 gateways" in cli(cluster, "cards", "drain", card.serial).stdout
        assert card.stats()["keys"] == keys_on_card

        card.kill()
        cluster.wait_active()
        assert all(count_hits(first, dialog) == len(dialog) for dialog in (*looked_up, *read, *continued))
        assert any(first.match_prefix(list(dialog)) < len(dialog) for dialog in idle)


def test_the_list_shows_the_bytes_of_idle_namespaces_until_a_clear_or_a_prune() -> None:
    def wait_for_mib(cluster: LocalCluster, name: str, used: int, cleared: int) -> None:
        def sizes() -> list[tuple[int, int]]:
            rows = query(cluster, "namespace", "list")["namespaces"]
            known = (row for row in rows if row["name"] == name and row["used_bytes"] is not None)
            return [(row["used_bytes"] >> 20, row["cleared_bytes"] >> 20) for row in known]

        cluster.wait_until(lambda: sizes() == [(used, cleared)], f"the sizes of {name}")

    with LocalCluster(cards=2, hosts=1, gateways=1, settings=SETTINGS) as cluster:
        for name in ("sized", "pruned"):
            with cluster.gateway.connect(name) as client:
                for _ in range(6):
                    store_blocks(client, 1, 1 << 20)
            wait_for_mib(cluster, name, 6, 0)
        query(cluster, "namespace", "clear", "sized")
        wait_for_mib(cluster, "sized", 0, 6)
        wait_listed(cluster, "pruned", gateways=0)
        query(cluster, "namespace", "prune", "--yes")
        wait_for_mib(cluster, "pruned", 0, 6)
        wait_for_mib(cluster, "sized", 0, 6)
