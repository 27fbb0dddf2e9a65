"""The gateway's backlog at a real server's numbers of values, and beside other writers."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
from akv_client import Client

from tests.support.blocks import KIB, MIB, random_keys, region_buffers
from tests.support.dataplane import Dataplane
from tests.support.local_reads import Rig
from tests.support.softcard import Card
from tests.support.tenant_values import ALICE, BOB

pytestmark = pytest.mark.usefixtures("steady_memory")

DIALOG = 20  # Values.


@pytest.fixture
def card(rig: Rig) -> Card:
    return rig.card(rig.files(1), capacity=512 * MIB)


@pytest.fixture
def gateway(rig: Rig, card: Card) -> Dataplane:
    return rig.gateway(card, memory_tier_size=2048 * MIB, thread_pool_size=2, io_timeout_ms=600_000)


@pytest.fixture
def other_writers(rig: Rig, gateway: Dataplane) -> Iterator[None]:
    """Keep a client's PUT running at all times."""
    is_done = threading.Event()

    def store(client: Client) -> None:
        keys, values = random_keys(4), region_buffers(client, 4, MIB)
        while not is_done.is_set():
            client.put(keys, values)

    with ThreadPoolExecutor() as pool:
        writers = [pool.submit(store, rig.client(gateway, BOB)) for _ in range(4)]
        yield
        is_done.set()
        for writer in writers:
            writer.result()


def give(rig: Rig, gateway: Dataplane, count: int, size: int) -> list[bytes]:
    """Put dialogs into the backlog, and return their keys."""
    client = rig.client(gateway, ALICE, immutable_values=True)
    keys, values = random_keys(count), region_buffers(client, DIALOG, size)
    for start in range(0, count, DIALOG):
        if client.stats()["memory_tier_ready_bytes"] < 64 * MIB:
            gateway.wait_for_memory_pages(128 * MIB)
        request = client.submit_put(
            keys[start : start + DIALOG], values, anchor=keys[start], memory_only=True
        )
        request.result()
        assert request.memory_keys == b"\1" * DIALOG
    return keys


@pytest.mark.usefixtures("other_writers")
def test_values_reach_the_card_while_other_clients_keep_storing(rig: Rig, gateway: Dataplane) -> None:
    keys = give(rig, gateway, 100, 512 * KIB)
    gateway.wait_counter("backlog_blocks", 0)
    assert all(rig.client(gateway, ALICE).exists(keys))


def test_burst_that_fits_into_the_tier_loses_nothing(rig: Rig, gateway: Dataplane, card: Card) -> None:
    card.suspend()
    try:
        keys = give(rig, gateway, 20_000, 4 * KIB)
        assert gateway.counter("backlog_blocks") == len(keys)
    finally:
        card.resume()
    gateway.wait_counter("backlog_blocks", 0)
    assert (gateway.counter("stored"), gateway.counter("lost_puts")) == (len(keys), 0)
    assert all(rig.client(gateway, ALICE).exists(keys))
