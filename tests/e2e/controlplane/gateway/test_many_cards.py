"""A cluster grows from 8 to 64 cards under load. The tests share it, and run in order."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from akv_client import Client

from akv.cli.local.card import LocalCard
from akv.cli.local.cluster import LocalCluster
from akv.cli.local.gateway import LocalGateway
from akv.cli.replay.replayer import Replayer
from akv.cli.replay.traffic import Traffic
from dataplane._native import BACKENDS
from tests.support.blocks import count_hits, random_keys, store_blocks
from tests.support.cli import cli, query
from tests.support.engine_log import LogMark

Dialog = dict[bytes, bytes]

SETTINGS = {"lookup_timeout_ms": 30_000, "io_timeout_ms": 60_000, "cluster_etcd_timeout_ms": 5000}


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    """One gateway for each backend, or two with kv-nvme in a build without SPDK."""
    with LocalCluster(cards=8, capacity=64 << 20, hosts=1, settings=SETTINGS) as started:
        started.add_gateway(
            storage_backend="kv-spdk" if "kv-spdk" in BACKENDS else "kv-nvme", thread_pool_size=2
        )
        started.wait_active()
        yield started


@pytest.fixture
def clients(cluster: LocalCluster) -> Iterator[list[Client]]:
    with ExitStack() as stack:
        yield [stack.enter_context(gateway.connect(timeout=60)) for gateway in cluster.gateways]


def slots_of(gateway: LocalGateway) -> dict[str, int]:
    return {slot.card.serial: slot.slot for slot in gateway.plan().slots}


def wait_for_copies(cluster: LocalCluster, clients: list[Client]) -> None:
    cluster.wait_until(lambda: not any(c.stats()["prefix_copies_pending"] for c in clients), "the copies")


def keys_by_card(cluster: LocalCluster) -> dict[LocalCard, int]:
    return {card: card.stats()["keys"] for card in cluster.cards if card.running}


def store_on_every_card(cluster: LocalCluster, clients: list[Client]) -> list[Dialog]:
    before, dialogs = keys_by_card(cluster), list[Dialog]()

    def store_more() -> bool:
        dialogs.extend(store_blocks(client, 2, 100) for client in clients for _ in range(25))
        return all(keys > before[card] for card, keys in keys_by_card(cluster).items())

    cluster.wait_until(store_more, "a dialog on every card")
    return dialogs


def test_raising_the_limit_and_joining_lose_no_hit_and_move_no_slot(
    cluster: LocalCluster, clients: list[Client]
) -> None:
    first_eight, before = list(cluster.cards), slots_of(cluster.gateway)
    prompts = [random_keys(4) for _ in range(40)]
    assert all(Replayer(clients[0], 1024).serve(keys).hit_blocks == 0 for keys in prompts)
    with ExitStack() as stack:
        loads = [stack.enter_context(Traffic(Replayer(client, 1024), prompts, 0.01)) for client in clients]
        observations = [stack.enter_context(load.observe()) for load in loads]
        log = LogMark(cluster.gateway.control)
        for _ in range(4):
            cluster.add_card()
        cluster.wait_until(lambda: len(query(cluster, "plan")["surplus_serials"]) == 4, "four unused cards")
        unused = ("xkv_gateway_cluster_cards_without_slot", "")
        cluster.wait_until(lambda: all(g.metrics().get(unused) == 4 for g in cluster.gateways), "the metric")
        listed = [card for host in query(cluster, "get_cluster")["hosts"] for card in host["cards"]]
        assert sum(card["slot"] == -1 for card in listed) == 4
        problem = log.wait_line(f"card {cluster.cards[8].serial} joined after 8 others")
        assert json.loads(problem)["level"] == "error"
        cluster.wait_active(first_eight)

        assert len(query(cluster, "cards", "limit", "10")["surplus_serials"]) == 2
        cluster.wait_until(lambda: all(len(g.active_cards()) == 10 for g in cluster.gateways), "ten cards")
        ten = slots_of(cluster.gateway)
        assert query(cluster, "cards", "limit", "64") == {"card_limit": 64, "surplus_serials": []}
        while len(cluster.cards) < 64:
            cluster.add_card()
        cluster.wait_active()
    for observation in observations:
        assert observation.stats.hit_blocks > 0
        assert (observation.missed, observation.stats.wrong_blocks) == (set(), 0)
    planned = {slot["xdp_serial"]: slot["slot"] for slot in query(cluster, "plan")["slots"]}
    assert before.items() < ten.items() < planned.items()
    assert all(slots_of(gateway) == planned for gateway in cluster.gateways)

    refused = cli(cluster, "cards", "limit", "63")
    assert (refused.returncode, "retire 1 first" in refused.stderr) == (1, True)
    assert "card limit 64" in cli(cluster, "cards").stdout


def test_prefix_that_is_only_read_spreads_with_its_readers(
    cluster: LocalCluster, clients: list[Client]
) -> None:
    def reads_by_card() -> dict[str, int]:
        return {card.serial: card.metrics["gets_total"] for card in cluster.gateway.status().cards}

    def copied() -> int:
        return sum(client.stats()["prefix_blocks_copied"] for client in clients)

    def restore(times: int) -> None:
        for _ in range(times):
            for client in clients:
                buffers = [bytearray(1 << 20) for _ in prefix]
                assert client.match_prefix(list(prefix)) == 4
                client.get(list(prefix), buffers)
                assert buffers == list(prefix.values())
            wait_for_copies(cluster, clients)

    prefix = {key: os.urandom(1 << 20) for key in random_keys(4)}
    clients[0].put(list(prefix), list(prefix.values()))
    restore(24)
    assert copied() == 0, "two gateways have voted three times each"
    restore(33)
    assert copied() in {4, 8}, "16 votes earn two copies if no two of them store the same marker"
    before = reads_by_card()

    def is_spread() -> bool:
        restore(8)
        # A copy reads each block once, and a client's turn on a card lasts for eight reads.
        return sum(reads - before[serial] >= 7 * 4 for serial, reads in reads_by_card().items()) > 1

    cluster.wait_until(is_spread, "reads from several cards")


def test_lost_card_costs_its_own_dialogs_and_drained_cards_none(
    cluster: LocalCluster, clients: list[Client]
) -> None:
    slots = slots_of(cluster.gateway)
    *_, lost = by_slot = sorted(cluster.cards, key=lambda card: slots[card.serial])
    before = lost.stats()["keys"]
    dialogs = store_on_every_card(cluster, clients)
    assert all(client.match_prefix(list(dialog)) == 2 for client in clients for dialog in dialogs)
    on_lost_card = (lost.stats()["keys"] - before) // 2
    lost.kill()
    cluster.wait_active()
    kept = [dialog for dialog in dialogs if count_hits(clients[1], dialog) == 2]
    assert len(kept) == len(dialogs) - on_lost_card

    drained = by_slot[-10:-1]  # A gateway's report names more than eight.
    for card in drained:
        query(cluster, "cards", "drain", card.serial)
    cluster.wait_until(
        lambda: query(cluster, "cards", "drain", drained[-1].serial)["gateways"] == 2,
        "both gateways to drain",
    )
    assert all(count_hits(clients[number % 2], dialog) == 2 for number, dialog in enumerate(kept))
    wait_for_copies(cluster, clients)
    for card in drained:
        card.kill()
    cluster.wait_active()
    assert all(count_hits(client, dialog) == 2 for client in clients for dialog in kept)


def test_restore_keeps_the_limit(cluster: LocalCluster, tmp_path: Path) -> None:
    backup = str(tmp_path / "backup")
    query(cluster, "backup", backup)
    query(cluster, "restore", "--yes", backup)
    cluster.wait_until(lambda: "card limit 64" in cli(cluster, "cards").stdout, "the restored limit")
