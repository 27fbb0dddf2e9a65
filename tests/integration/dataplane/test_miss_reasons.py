"""Misses by reason, fingerprints and the eviction age, from a real client to the gateway's metrics."""

import socket
from collections.abc import Iterator
from pathlib import Path

import pytest
from akv_client import ClientConfig, LoadMiss
from akv_client._protocol import wire
from akv_client._protocol.handshake import NONCE_BYTES, Handshake

from controlplane.gateway.metrics import PREFIX, GatewayStatus
from tests.support.addresses import LoopbackNet
from tests.support.blocks import MIB, random_keys, store_blocks
from tests.support.dataplane import Dataplane, TestCard
from tests.support.procs import wait_until
from tests.support.softcard import Card

LONG = 10_000  # Keys. The client sends only the first of three frames.


@pytest.fixture
def dataplane(tmp_path: Path) -> Iterator[Dataplane]:
    with Dataplane(tmp_path, io_timeout_ms=30_000, lookup_timeout_ms=30_000) as dataplane:
        yield dataplane


@pytest.fixture
def card(tmp_path: Path, loopback_net: LoopbackNet) -> Iterator[Card]:
    with Card(tmp_path / "card", loopback_net.host(2), capacity="16M") as card:
        yield card


def exported(dataplane: Dataplane, name: str, label: str) -> dict[str, float]:
    """Return a metric's samples that are not zero, by one of their labels."""
    status = GatewayStatus(None, None, True, dataplane.status(), False, 0, 0)
    samples = (sample for family in status.collect() for sample in family.samples if sample.value)
    return {sample.labels[label]: sample.value for sample in samples if sample.name == PREFIX + name}


def expect_misses(dataplane: Dataplane, **blocks: int) -> None:
    wait_until(lambda: exported(dataplane, "misses_total", "reason") == blocks, f"the misses {blocks}")


def test_every_block_of_a_lookup_is_a_hit_or_has_a_reason(dataplane: Dataplane, card: Card) -> None:
    with dataplane.client("chat", strict=False) as client:
        client.match_prefix(random_keys(1))  # There is no plan yet.
        dataplane.apply([TestCard.of(card)])
        stored = list(store_blocks(client, 5, 1000))
        prompt = [*stored, *random_keys(LONG)]
        assert client.match_prefix(prompt) == 5
        client.exists(random_keys(7), anchor=stored[-1])  # A writer's check.
        client.exists(random_keys(7))  # A probe for recurrent states.
        expect_misses(dataplane, lookup_absent=LONG, lookup_unavailable=1)

        dataplane.apply([TestCard.of(card), TestCard("SICK", routable=False)])
        assert client.match_prefix(prompt) == 5
        expect_misses(dataplane, lookup_absent=LONG, lookup_unavailable=LONG + 1)

        dataplane.apply([TestCard.of(card)])
        card.fault("exist", "error", "count=1")
        client.match_prefix(random_keys(1))
        card.fault("exist", "hang")
        assert client.match_prefix(prompt, timeout=0.5) == 0
        expect_misses(dataplane, lookup_absent=LONG, lookup_unavailable=LONG + 2, lookup_timeout=LONG + 5)

        for blocks, reason in enumerate(LoadMiss, start=1):
            client.count_misses(reason, blocks)
    loads = {"load_declined": 1, "load_failed": 2, "load_unusable": 3}
    wait_until(
        lambda: loads.items() <= exported(dataplane, "namespace_prompt_misses_total", "reason").items(),
        "the misses of loads",
    )
    asked = exported(dataplane, "namespace_prompt_blocks_total", "cache_namespace")
    assert asked == {"chat": 3 * len(prompt) + 2}


def test_restored_tokens_and_reads_are_exported_by_namespace(dataplane: Dataplane, card: Card) -> None:
    def by_namespace(name: str) -> dict[str, float]:
        return exported(dataplane, f"namespace_{name}_total", "cache_namespace")

    dataplane.apply([TestCard.of(card)])
    with dataplane.client("chat") as client, dataplane.client("hostile") as hostile:
        keys = list(store_blocks(client, 2, 1000))
        client.get(keys, [bytearray(1000) for _ in keys])
        client.count_restored_tokens(100_000)
        client.count_restored_tokens(16)
        hostile.count_restored_tokens(2**60)
    expected = {"chat": 100_016, "hostile": 2**22}
    wait_until(lambda: by_namespace("restored_tokens") == expected, "the restored tokens")
    assert by_namespace("reads") == {"chat": 1}
    microseconds = dataplane.status().namespaces["chat"].counters["read_us"]
    assert by_namespace("read_seconds") == {"chat": microseconds / 1e6}
    assert not by_namespace("prompt_misses")


def test_a_refused_lookup_is_declined(dataplane: Dataplane, card: Card) -> None:
    dataplane.apply([TestCard.of(card)])
    card.fault("exist", "hang")
    config = ClientConfig(namespace="chat", host=dataplane.host, port=dataplane.port)
    keys = b"".join(random_keys(3))
    with socket.create_connection((dataplane.host, dataplane.port)) as connection:
        connection.sendall(Handshake(config, bytes(NONCE_BYTES)).hello())
        for request_id in range(1000):  # More than its credits.
            header = wire.HEADER.pack(wire.MAGIC, len(keys), wire.EXISTS, 0, 3, request_id, 0, 0)
            connection.sendall(header + keys)

        def is_counted() -> bool:
            declined = exported(dataplane, "misses_total", "reason").get("lookup_declined")
            return declined == 3 * dataplane.counter("busy")

        wait_until(is_counted, "the refusals to be counted")


def test_a_fingerprint_lasts_as_long_as_its_client(dataplane: Dataplane) -> None:
    def expect(*rows: tuple[str, str, int]) -> None:
        def announced() -> set[tuple[str, str, int]]:
            return {(row.model, row.parts, row.engines) for row in dataplane.status().announcements}

        wait_until(lambda: announced() == set(rows), f"the announcements {rows}")

    with dataplane.client() as first:
        with dataplane.client() as second:
            for client in (first, second):
                client.announce({"llama": {"dtype": "00000000"}})
            expect(("llama", "dtype=00000000", 2))
            first.announce({"llama": {"dtype": "11111111"}})
        expect(("llama", "dtype=11111111", 1))
        dataplane.kill()
        dataplane.start()
        expect(("llama", "dtype=11111111", 1))


def test_a_full_card_has_an_eviction_age_while_it_is_connected(dataplane: Dataplane, card: Card) -> None:
    def ages() -> dict[str, float]:
        return exported(dataplane, "storage_group_eviction_age_seconds", "group")

    dataplane.apply([TestCard.of(card)])
    with dataplane.client() as client:
        for _ in range(48):
            store_blocks(client, 1, MIB // 2)
    wait_until(lambda: card.serial in ages(), "the eviction age")
    card.fault("any", "drop")
    wait_until(lambda: not ages(), "the age to be unknown")
