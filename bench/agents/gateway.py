"""Simulated cards, and the placement of each server's gateway. Sizes are emulated bytes.

`tests/integration/bench/test_agents_placement.py` compares this model with the real gateway.
"""

from __future__ import annotations

import math
import random
from collections import deque
from collections.abc import Iterable, Mapping, Sequence

from bench.agents.clock import Clock
from bench.agents.links import Link, Route, Server
from bench.restore.report import (
    CARD,
    CLIENT,
    GATEWAY,
    LOCAL_READ,
    LOCAL_WRITE,
    TCP_READ,
    TCP_WRITE,
    published_cpu,
)

# The CPU seconds per GB for copying a peer's value into the gateway's memory, before the value is stored.
_COPY_CPU = 0.23

# The gateway's limits for the copies of values that it has read from a peer. See docs/design/placement.md.
MAX_PENDING_COPY_BYTES = 512 << 20
_COPY_WEIGHT = 1 / 16


class Card:
    """A card that never fills or fails."""

    def __init__(self, clock: Clock, number: int, server: Server) -> None:
        self.id = number
        self.server = server
        self.reads = Link(clock)
        self.writes = Link(clock)


class Cards:
    """The cards of all servers. Card ids start at 1, and the servers get their cards by round robin.

    Attributes:
        holders: The cards of each stored key and of each anchored hash, in the order of their writes.
        next_cards: The ids of the cards for the next new dialogs. If empty, a new dialog gets a random card.
        fingerprints: The distinct fingerprints that engines have announced, each as a digest by part.
    """

    def __init__(self, clock: Clock, servers: Sequence[Server], count: int, seed: int) -> None:
        self.all = [Card(clock, index + 1, servers[index % len(servers)]) for index in range(count)]
        self.holders: dict[bytes, list[Card]] = {}
        self.next_cards: deque[int] = deque()
        self.fingerprints: list[Mapping[str, str]] = []
        self._random = random.Random(f"cards {seed}")

    def set_rate(self, bytes_per_second: float) -> None:
        """Limit each direction of each card's drives."""
        for card in self.all:
            card.reads.set_rate(bytes_per_second)
            card.writes.set_rate(bytes_per_second)

    def choose(self, candidates: Sequence[Card]) -> Card:
        """Return the card for a new dialog."""
        return self.all[self.next_cards.popleft() - 1] if self.next_cards else self._random.choice(candidates)

    def add(self, keys: Iterable[bytes], card: Card) -> None:
        for key in keys:
            holders = self.holders.setdefault(key, [])
            if card not in holders:
                holders.append(card)


class Gateway:
    """A gateway that stores on its own cards, prefers those cards for reads, and copies values from peers.

    Args:
        has_peers: If False, the gateway sees only the cards of its server.
        scale: Real bytes per emulated byte.

    Raises:
        ValueError: The server has no card.
    """

    def __init__(self, cards: Cards, server: Server, *, has_peers: bool, scale: float = 1) -> None:
        self.cards = cards
        self.has_peers = has_peers
        self.own = [card for card in cards.all if card.server is server]
        if not self.own:
            raise ValueError("a server has no card; simulate at least as many cards as engines")
        self.reads = {card: _read_route(card, server) for card in cards.all}
        store_cpu = published_cpu(LOCAL_WRITE, CLIENT, GATEWAY, CARD)
        self.writes = {card: Route({card.writes: 1, server.cpu: store_cpu}) for card in self.own}
        # A copy is in the gateway's own memory, so it is written over TCP.
        copy_cpu = published_cpu(TCP_WRITE, CLIENT, GATEWAY, CARD) + _COPY_CPU
        self._copies = Route({self.own[0].writes: 1, server.cpu: copy_cpu}, _COPY_WEIGHT)
        self._pending_copies: dict[bytes, int] = {}
        self._max_pending_bytes = MAX_PENDING_COPY_BYTES / scale

    def own_holder(self, key: bytes) -> Card | None:
        """Return the card of this server that has a key, or None."""
        return next(filter(self.own.__contains__, self.cards.holders.get(key, ())), None)

    def holder(self, key: bytes) -> Card | None:
        """Return the card from which the gateway reads a key, or None."""
        if self.has_peers and key in self.cards.holders:
            return self.own_holder(key) or self.cards.holders[key][0]
        return self.own_holder(key)

    def anchor(self, hashes: Sequence[bytes]) -> None:
        """Assign a prompt to the own card that has the prompt's first block, or else to any own card."""
        self.cards.add(hashes, self.own_holder(hashes[0]) or self.cards.choose(self.own))

    def keep_copy(self, key: bytes, size: int) -> None:
        """Write a value that was just read to the first own card, unless it is local or too much waits."""
        is_overloaded = sum(self._pending_copies.values()) >= self._max_pending_bytes
        if is_overloaded or key in self._pending_copies or self.own_holder(key):
            return

        def on_end(_missing: float) -> None:
            del self._pending_copies[key]
            self.cards.add([key], self.own[0])

        self._pending_copies[key] = size
        self._copies.send(self, size, math.inf, on_end)


def _read_route(card: Card, server: Server) -> Route:
    if card.server is server:
        costs = {card.reads: 1, server.cpu: published_cpu(LOCAL_READ, CLIENT, GATEWAY, CARD)}
    else:
        sender = {card.reads: 1, card.server.cpu: published_cpu(TCP_READ, CARD), card.server.outbound: 1}
        costs = sender | {server.inbound: 1, server.cpu: published_cpu(TCP_READ, CLIENT, GATEWAY)}
    return Route(costs)
