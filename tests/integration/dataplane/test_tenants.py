"""Staleness, clears and write limits of namespaces, on gateways without a cluster."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from akv_client import Status

from akv.cli.local.cluster import LocalCluster
from tests.support.addresses import LoopbackNet
from tests.support.blocks import assert_round_trip, count_hits, random_keys, store_blocks
from tests.support.dataplane import Dataplane, TestCard
from tests.support.procs import DEFAULT_TIMEOUT, START, wait_until
from tests.support.softcard import Card

WRITE_RATE = 100_000


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    settings = {
        "lookup_timeout_ms": 5000,
        "thread_pool_size": 2,
        "namespaces": {
            "limited": {"max_write_rate": WRITE_RATE, "max_write_burst": WRITE_RATE},
            "bursty": {"max_write_rate": WRITE_RATE},
        },
    }
    with LocalCluster(cards=2, gateways=2, settings=settings) as started:
        yield started


@pytest.mark.parametrize("rewrite", [True, False])
def test_another_gateways_change_is_visible_at_once(cluster: LocalCluster, rewrite: bool) -> None:
    with cluster.gateways[0].connect() as writer, cluster.gateways[1].connect() as reader:
        old = store_blocks(writer, 64)
        assert count_hits(reader, old) == 64
        new = {key: os.urandom(5000) for key in old}
        assert all(writer.delete(list(old)))
        if rewrite:
            assert set(writer.put(list(new), list(new.values()))) == {Status.OK}
        assert reader.exists(list(old)) == [rewrite] * 64
        assert count_hits(reader, new) == 64 * rewrite


def test_a_clear_hides_one_namespace_on_one_gateway_without_card_commands(cluster: LocalCluster) -> None:
    gateway = cluster.gateway
    with gateway.connect("a") as client, gateway.connect("a") as peer, gateway.connect("b") as neighbour:
        blocks, others = store_blocks(client, 8), store_blocks(neighbour, 8)
        assert count_hits(peer, blocks) == 8
        stored = [card.stats()["keys"] for card in cluster.cards]
        assert client.clear_namespace()
        assert count_hits(peer, blocks) == peer.match_prefix(list(blocks)) == 0
        assert count_hits(neighbour, others) == 8
        assert [card.stats()["keys"] for card in cluster.cards] == stored

        new = {key: os.urandom(5000) for key in blocks}
        client.put(list(new), list(new.values()))
        assert count_hits(peer, new) == 8
    with cluster.gateways[1].connect("a") as remote:
        assert count_hits(remote, blocks) == 8


def test_puts_submitted_before_a_clear_never_appear_after_it(cluster: LocalCluster) -> None:
    keys = random_keys(2000)  # Far more requests than a session has credits for.
    with cluster.gateway.connect("queued", timeout=DEFAULT_TIMEOUT) as client, ThreadPoolExecutor() as pool:
        cluster.gateway.dataplane.suspend()
        puts = [client.submit_put([key], [b"old weights"]) for key in keys]
        clear = pool.submit(client.clear_namespace)
        wait_until(lambda: puts[-1].done, "the clear to cancel the unsent puts")
        cluster.gateway.dataplane.resume()
        assert clear.result()
        wait_until(lambda: all(put.done for put in puts), "the puts to finish")
        assert not any(client.exists(keys))


def test_a_clear_survives_a_crash_before_during_or_after_it(cluster: LocalCluster) -> None:
    gateway = cluster.gateway
    with (
        gateway.connect('confirmed "\n\\ é') as confirmed,
        gateway.connect("unanswered") as unanswered,
        gateway.connect("unsent") as unsent,
        gateway.connect("kept") as kept,
    ):
        blocks = {client: store_blocks(client, 4) for client in (confirmed, unanswered, unsent, kept)}
        assert confirmed.clear_namespace()
        gateway.dataplane.suspend()
        assert not unanswered.clear_namespace(timeout=0.1)
        gateway.dataplane.kill()
        wait_until(lambda: not unsent.connected, "the client to notice")
        assert not unsent.clear_namespace()
        gateway.start()
        cluster.wait_active()
        wait_until(lambda: all(client.connected for client in blocks), "the clients to reconnect")
        assert [count_hits(client, stored) for client, stored in blocks.items()] == [0, 0, 0, 4]
        assert kept.stats()["namespace_clears"] == 2


def test_a_clear_that_cannot_be_saved_takes_effect_but_is_not_confirmed(cluster: LocalCluster) -> None:
    file = cluster.gateway.directory / "namespace_generations"
    with cluster.gateway.connect("unsaved", timeout=DEFAULT_TIMEOUT) as client:
        blocks = store_blocks(client, 4)
        file.unlink(missing_ok=True)
        file.mkdir()
        assert not client.clear_namespace(timeout=0.5)
        assert count_hits(client, blocks) == 0
        file.rmdir()
        wait_until(lambda: file.is_file() and "unsaved" in file.read_text(), "the clear to be saved")


def test_emptied_state_files_neither_stop_the_dataplane_nor_revive_cleared_blocks(
    tmp_path: Path, loopback_net: LoopbackNet
) -> None:
    with Card(tmp_path / "card", loopback_net.host(11)) as card, Dataplane(tmp_path) as dataplane:
        dataplane.apply([TestCard.of(card)])
        with dataplane.client() as client:
            cleared = store_blocks(client, 4)
            assert client.clear_namespace()
        dataplane.kill()
        for name in ("namespace_generations", "host_uuid"):
            (dataplane.directory / name).write_bytes(b"")
        dataplane.start().wait_event("namespace_generations_damaged", after=START)
        dataplane.apply([TestCard.of(card)])
        with dataplane.client() as client:
            assert count_hits(client, cleared) == 0
            assert_round_trip(client)


def test_a_prompt_of_several_seconds_of_the_write_rate_is_stored_whole(cluster: LocalCluster) -> None:
    with cluster.gateway.connect("bursty") as client:
        assert count_hits(client, store_blocks(client, 64, 4 * WRITE_RATE // 64)) == 64


def test_sessions_share_a_write_rate_and_keep_a_usable_prefix(cluster: LocalCluster) -> None:
    size, stored, started = 10_000, 0, time.monotonic()
    for _ in range(4):
        with cluster.gateway.connect("limited") as client:
            keys = random_keys(50)
            accepted = client.put(keys, [bytes(size)] * 50).count(Status.OK)
            assert client.match_prefix(keys) == accepted
            stored += accepted
    assert WRITE_RATE <= stored * size <= WRITE_RATE * (1 + time.monotonic() - started) + size
    with cluster.gateway.connect("limited") as client, cluster.gateway.connect() as neighbour:
        assert client.stats()["lost_rate_limited"] == 200 - stored
        larger_than_the_burst = [bytes(3 * WRITE_RATE)]
        wait_until(
            lambda: client.put(["large"], larger_than_the_burst) == [Status.OK], "the budget to refill"
        )
        assert_round_trip(neighbour)
