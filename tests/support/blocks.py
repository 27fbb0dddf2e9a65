"""Random blocks, and reads that verify them."""

from __future__ import annotations

import os
from collections.abc import Mapping

from akv_client import Client, GetResult, Status

from tests.support.dataplane import Dataplane

KIB = 1 << 10
MIB = 1 << 20
MISS = GetResult(Status.MISS, 0)


def random_keys(count: int) -> list[bytes]:
    return [os.urandom(32) for _ in range(count)]


def region_buffers(client: Client, count: int, size: int) -> list[memoryview]:
    view = client.allocate(count * size).view
    return [view[start : start + size] for start in range(0, count * size, size)]


def store_blocks(client: Client, count: int, size: int = 5000) -> dict[bytes, bytes]:
    """Store one prompt of random blocks and return them by key."""
    blocks = {key: os.urandom(size) for key in random_keys(count)}
    assert client.put(list(blocks), list(blocks.values())) == [Status.OK] * count
    return blocks


def store_on_each_card(
    dataplane: Dataplane, client: Client, count: int, size: int = 5000
) -> dict[str, dict[bytes, bytes]]:
    """Store one-block prompts until every card has `count`, and return that many per serial."""
    puts = {card.serial: card.metrics["puts_total"] for card in dataplane.status().cards}
    blocks: dict[str, dict[bytes, bytes]] = {serial: {} for serial in puts}
    while any(len(on_card) < count for on_card in blocks.values()):
        block = store_blocks(client, 1, size)
        [card] = [card for card in dataplane.status().cards if card.metrics["puts_total"] > puts[card.serial]]
        puts[card.serial] = card.metrics["puts_total"]
        if len(blocks[card.serial]) < count:
            blocks[card.serial] |= block
    return blocks


def count_hits(client: Client, blocks: Mapping[bytes, bytes]) -> int:
    """Read each block in a call of its own. Every hit must have the expected bytes."""
    hits = 0
    for key, payload in blocks.items():
        buffer = bytearray(len(payload))
        [result] = client.get([key], [buffer])
        if result != MISS:
            assert result == GetResult(Status.OK, len(payload))
            assert buffer == payload
            hits += 1
    return hits


def assert_round_trip(client: Client) -> None:
    assert count_hits(client, store_blocks(client, 1)) == 1
