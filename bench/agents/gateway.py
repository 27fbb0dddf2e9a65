"""Simulated cards, and the placement and memory tier of each server's gateway. Sizes are emulated bytes.

`tests/integration/bench/test_agents_placement.py` compares this model with the real gateway.
"""

from __future__ import annotations

import math
import random
from collections import deque
from collections.abc import Iterable, Mapping, Sequence

from bench.agents.clock import Clock
from bench.agents.eviction import PrefixCache, Value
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
from bench.results import published_median

# The CPU seconds per GB of a hit in the memory tier, and those that filling the tier adds to a read or a
# store. Both are sums over the client, the gateway and the card.
MEMORY_HIT_CPU = published_median("peers-memory", "hits, CPU s/GB", "10 MiB x32", "akv")
MEMORY_FILL_CPU = max(
    published_median("peers-memory", "akv on its drive, CPU s/GB", f"{operation} 10 MiB x32", "difference")
    for operation in ("store", "read")
)

# The gateway's limits for the values that wait to be copied to its cards.
MAX_PENDING_COPIES = 16_384
_COPY_WEIGHT = 1 / 16


class Card:
    """A card that never fails. Its capacity starts unlimited."""

    def __init__(self, clock: Clock, number: int, server: Server) -> None:
        self.id = number
        self.server = server
        self.reads = Link(clock)
        self.writes = Link(clock)
        self.contents = PrefixCache()


class Cards:
    """The cards of all servers. Card ids start at 1, and the servers get their cards by round robin.

    Attributes:
        values: Every value that a client has sent, by key.
        holders: The cards of each stored key and of each anchored hash, in the order of their writes. Anchors
            are never evicted.
        next_cards: The ids of the cards for the next new dialogs. If empty, a new dialog gets a random card.
        fingerprints: The distinct fingerprints that engines have announced, each as a digest by part.
    """

    def __init__(self, clock: Clock, servers: Sequence[Server], count: int, seed: int) -> None:
        self.all = [Card(clock, index + 1, servers[index % len(servers)]) for index in range(count)]
        self.values: dict[bytes, Value] = {}
        self.holders: dict[bytes, list[Card]] = {}
        self.next_cards: deque[int] = deque()
        self.fingerprints: list[Mapping[str, str]] = []
        self._random = random.Random(f"cards {seed}")

    def set_rate(self, bytes_per_second: float) -> None:
        """Limit each direction of each card's drives."""
        for card in self.all:
            card.reads.set_rate(bytes_per_second)
            card.writes.set_rate(bytes_per_second)

    def set_capacity(self, size: float) -> None:
        """Limit the bytes of each card, and evict the excess."""
        for card in self.all:
            card.contents.capacity = size
            self._evict(card)

    def choose(self, candidates: Sequence[Card]) -> Card:
        """Return the card for a new dialog."""
        return self.all[self.next_cards.popleft() - 1] if self.next_cards else self._random.choice(candidates)

    def add_holder(self, keys: Iterable[bytes], card: Card) -> None:
        for key in keys:
            holders = self.holders.setdefault(key, [])
            if card not in holders:
                holders.append(card)

    def store(self, keys: Sequence[bytes], card: Card) -> None:
        """Put values on a card, which may evict others. The keys must be in `values`."""
        self.add_holder(keys, card)
        for key in keys:
            card.contents.insert(key, self.values[key])
        self._evict(card)

    def _evict(self, card: Card) -> None:
        for key in card.contents.evict():
            self.holders[key].remove(card)


class Gateway:
    """A simulated gateway. Stores go to the own cards. Reads try the memory tier, the own cards, then peers.

    Args:
        has_peers: If False, the gateway sees only the cards of its server.
        memory_bytes: The capacity of the memory tier. With 0, the tier is off, and the gateway's copies of
            values from peers are not simulated.

    Attributes:
        memory_reads: The route of a hit in memory. `reads` and `writes` have the routes of each card.
        memory_writes: The route of a store that enters only memory.

    Raises:
        ValueError: The server has no card.
    """

    def __init__(self, cards: Cards, server: Server, *, has_peers: bool, memory_bytes: float = 0) -> None:
        self.cards = cards
        self.has_peers = has_peers
        self.memory = PrefixCache(memory_bytes)
        self.own = [card for card in cards.all if card.server is server]
        if not self.own:
            raise ValueError("a server has no card; simulate at least as many cards as engines")
        fill_cpu = MEMORY_FILL_CPU if memory_bytes else 0
        self.memory_reads = Route({server.cpu: MEMORY_HIT_CPU})
        self.memory_writes = Route({server.cpu: MEMORY_HIT_CPU + MEMORY_FILL_CPU})
        self.reads = {card: _read_route(card, server, fill_cpu) for card in cards.all}
        store_cpu = published_cpu(LOCAL_WRITE, CLIENT, GATEWAY, CARD) + fill_cpu
        self.writes = {card: Route({card.writes: 1, server.cpu: store_cpu}) for card in self.own}
        self.copier = Copier(cards, self.memory, self.own)

    def own_holder(self, key: bytes) -> Card | None:
        """Return the card of this server that has a key, or None."""
        return next(filter(self.own.__contains__, self.cards.holders.get(key, ())), None)

    def holder(self, key: bytes) -> Card | None:
        """Return the card from which the gateway reads a key that is not in memory, or None."""
        if self.has_peers and self.cards.holders.get(key):
            return self.own_holder(key) or self.cards.holders[key][0]
        return self.own_holder(key)

    def anchor(self, hashes: Sequence[bytes]) -> None:
        """Assign a prompt to the own card that has the prompt's first block, or else to any own card."""
        self.cards.add_holder(hashes, self.own_holder(hashes[0]) or self.cards.choose(self.own))

    def start_read(self, keys: Sequence[bytes]) -> dict[Route, list[bytes]]:
        """Record a use of the keys, and group the stored keys by the route that a read takes."""
        parts: dict[Route, list[bytes]] = {}
        for key in keys:
            if key in self.memory:
                parts.setdefault(self.memory_reads, []).append(key)
            elif card := self.holder(key):
                parts.setdefault(self.reads[card], []).append(key)
        self.memory.read(keys)
        for card in set(filter(None, map(self.holder, keys))):
            card.contents.read(keys)
        return parts

    def fill_memory(self, keys: Iterable[bytes]) -> None:
        """Put values into the memory tier, if there is one. The keys must be in `Cards.values`."""
        if self.memory.capacity:
            for key in keys:
                self.memory.insert(key, self.cards.values[key])
            self.memory.evict()


class Copier:
    """Writes values from the memory tier to the own cards, one at a time, while no client's PUT runs."""

    def __init__(self, cards: Cards, memory: PrefixCache, own: Sequence[Card]) -> None:
        self._cards = cards
        self._memory = memory
        # A value is in the gateway's own memory, so it is written over TCP.
        cpu = published_cpu(TCP_WRITE, CLIENT, GATEWAY, CARD)
        self._routes = {card: Route({card.writes: 1, card.server.cpu: cpu}, _COPY_WEIGHT) for card in own}
        self._pending: dict[bytes, Card] = {}
        self._running_puts = 0
        self._is_writing = False
        self._is_starting = False

    def add(self, keys: Iterable[bytes], card: Card) -> None:
        """Queue values for a card. Values that exceed the queue's limit are shed."""
        for key in keys:
            if len(self._pending) < MAX_PENDING_COPIES:
                self._pending.setdefault(key, card)
        self._start()

    def begin_put(self) -> None:
        self._running_puts += 1

    def end_put(self) -> None:
        self._running_puts -= 1
        self._start()

    def _start(self) -> None:
        # A write on unlimited links completes within `send`, and would otherwise recurse for each value.
        if self._is_starting:
            return
        self._is_starting = True
        while self._pending and not self._running_puts and not self._is_writing:
            key = next(iter(self._pending))
            card = self._pending.pop(key)
            if key in self._memory and key not in card.contents:
                self._write(key, card)
        self._is_starting = False

    def _write(self, key: bytes, card: Card) -> None:
        def on_end(_missing: float) -> None:
            self._cards.store([key], card)
            self._is_writing = False
            self._start()

        self._is_writing = True
        self._routes[card].send(self, self._cards.values[key].size, math.inf, on_end)


def _read_route(card: Card, server: Server, fill_cpu: float) -> Route:
    if card.server is server:
        costs = {card.reads: 1, server.cpu: published_cpu(LOCAL_READ, CLIENT, GATEWAY, CARD) + fill_cpu}
    else:
        sender = {card.reads: 1, card.server.cpu: published_cpu(TCP_READ, CARD), card.server.outbound: 1}
        costs = sender | {server.inbound: 1, server.cpu: published_cpu(TCP_READ, CLIENT, GATEWAY) + fill_cpu}
    return Route(costs)
