"""`clustercli namespace` and `clustercli cards drain` on a cluster with two gateways."""

from __future__ import annotations

import json
import os
import uuid
from collections.abc import Iterator
from typing import Any

import grpc
import pytest
from akv.v1 import cache_pb2, cache_pb2_grpc
from akv_client import Client, Status

from controlplane.local.cluster import LocalCluster
from controlplane.model.namespaces import MAX_CLEARED_NAMESPACES
from tests.support.blocks import count_hits, random_keys, store_blocks
from tests.support.cli import Outcome, run_cli

Dialog = dict[bytes, bytes]


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    timeouts = {"lookup_timeout_ms": 30_000, "io_timeout_ms": 60_000, "cluster_etcd_timeout_ms": 5000}
    settings = {**timeouts, "thread_pool_size": 2}
    with LocalCluster(cards=3, hosts=1, gateways=2, settings=settings) as started:
        yield started


def cli(cluster: LocalCluster, *arguments: str) -> Outcome:
    return run_cli("--host", cluster.hosts[0].endpoint, *arguments)


def query(cluster: LocalCluster, *arguments: str) -> Any:
    outcome = cli(cluster, "--output", "json", *arguments)
    assert outcome.returncode == 0, outcome.stderr
    return json.loads(outcome.stdout)


def wait_listed(cluster: LocalCluster, name: str, **fields: int) -> None:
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
        wait_listed(cluster, name, gateways=2, generation=0)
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


def test_clears_over_the_limit_do_not_hold_back_a_known_namespace(cluster: LocalCluster) -> None:
    generation = query(cluster, "namespace", "clear", "known")["generation"] + 1
    clears = dict.fromkeys(["known", *map(str, range(MAX_CLEARED_NAMESPACES))], generation)
    report = cache_pb2.ReportGatewayRequest(gateway_id=str(uuid.uuid4()), clears=clears)
    with grpc.insecure_channel(cluster.hosts[0].endpoint) as channel, pytest.raises(grpc.RpcError):
        cache_pb2_grpc.CacheServiceStub(channel).ReportGateway(report, timeout=60)
    wait_listed(cluster, "known", generation=generation)


@pytest.mark.parametrize(
    "command", [("namespace", "clear", ""), ("namespace", "clear", "é" * 65), ("cards", "drain", "NOPE")]
)
def test_bad_names_are_refused(cluster: LocalCluster, command: tuple[str, ...]) -> None:
    outcome = cli(cluster, *command)
    assert outcome.returncode == 1
    assert "failed on storage-1" in outcome.stderr


def test_the_last_card_cannot_drain_and_a_drain_can_be_undone(cluster: LocalCluster) -> None:
    *drained, last = cluster.cards
    for card in drained:
        wait_drained(cluster, card.serial, 0)
    assert cli(cluster, "cards", "drain", last.serial).returncode == 1
    for view in ("cards", "plan", "get_cluster"):
        assert cli(cluster, view).stdout.count("(draining)") == 2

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
