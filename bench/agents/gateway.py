"""Simulated cards, and the placement and memory tier of each server's gateway. Sizes are emulated bytes.

`tests/integration/bench/test_agents_placement.py` compares this model with the real gateway.
"""

from __future__ import annotations

import math
import random
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field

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
# The gateway copies a value out of the tier, as for a hit, before it writes the value to a card.
_WRITE_FROM_MEMORY_CPU = published_cpu(LOCAL_WRITE, CLIENT, GATEWAY, CARD) + MEMORY_HIT_CPU

# The gateway's constants for its backlog.
_BACKLOG_SHARE = 2 / 3
_MAX_HEALTHY_WAIT = 1.0
_READS_PER_BACKLOG_WRITE = 8
# The gateway's constants for its copies of values from peers.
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
        self.clock = clock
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
        memory_writes: The route of a store into the memory tier.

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
        self.backlog = Backlog(self)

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


@dataclass(eq=False)
class _Job:
    """The values of one PUT in the backlog.

    Attributes:
        chain: The PUT's prefix, followed by its new keys from `first_new` on.
        position: The position in `chain` of the next value to write, or None before the job's first turn.
    """

    chain: list[bytes]
    first_new: int
    is_trailing: bool
    queued_at: float
    position: int | None = None


@dataclass(eq=False)
class _Dialog:
    anchor: bytes
    jobs: deque[_Job] = field(default_factory=deque)


@dataclass(eq=False)
class _Lane:
    """The backlog's writes to one card.

    Attributes:
        dialogs: The dialogs that have jobs, in the order of their turns.
        running_reads: The number of this gateway's GETs that wait for the card.
        values_read: The values that those GETs have read, less those that a write has been granted for.
    """

    card: Card
    route: Route
    dialogs: deque[_Dialog] = field(default_factory=deque)
    is_writing: bool = False
    running_reads: int = 0
    values_read: int = 0


class Backlog:
    """Writes stored values from the memory tier to the own cards. Dialogs take turns of one value each.

    See docs/internals/architecture.md#the-backlog.
    """

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway
        self._clock = gateway.cards.clock
        self._values = gateway.cards.values
        self._memory = gateway.memory
        self._lanes = {card: _Lane(card, _route_from_memory(card)) for card in gateway.own}
        self._dialogs: dict[bytes, _Dialog] = {}  # By anchor.
        self._bytes = 0

    def extend_dialog(self, previous_anchor: bytes, anchor: bytes) -> None:
        """Let the jobs with a new anchor follow those with the dialog's previous anchor."""
        if dialog := self._dialogs.pop(previous_anchor, None):
            dialog.anchor = anchor
            self._dialogs[anchor] = dialog

    def add(self, keys: Sequence[bytes], prefix: Sequence[bytes], anchor: bytes, *, trailing: bool) -> bool:
        """Put values into the tier, and return False if the client must also write them through.

        A backlog that is full because the cards have fallen behind returns True, and writes nothing.
        """
        size = sum(self._values[key].size for key in keys)
        if self._bytes + size > _BACKLOG_SHARE * self._memory.capacity:
            self._gateway.fill_memory(keys)
            return self._is_behind()
        self._bytes += size
        self._memory.claim(keys)
        self._gateway.fill_memory(keys)

        card = self._gateway.own_holder(anchor)
        assert card, "a connector anchors a prompt before it stores the prompt"
        lane = self._lanes[card]
        if anchor not in self._dialogs:
            self._dialogs[anchor] = _Dialog(anchor)
            lane.dialogs.append(self._dialogs[anchor])
        self._dialogs[anchor].jobs.append(_Job([*prefix, *keys], len(prefix), trailing, self._clock.now))
        self._advance(lane)
        return True

    def begin_read(self, route: Route) -> None:
        if lane := self._lane_of(route):
            lane.running_reads += 1

    def end_read(self, route: Route, values: int) -> None:
        if lane := self._lane_of(route):
            lane.running_reads -= 1
            lane.values_read = lane.values_read + values if lane.running_reads else 0
            self._advance(lane)

    def _lane_of(self, read_route: Route) -> _Lane | None:
        return next((self._lanes[card] for card in self._lanes if card.reads in read_route.costs), None)

    def _is_behind(self) -> bool:
        first_jobs = (dialog.jobs[0] for lane in self._lanes.values() for dialog in lane.dialogs)
        return any(self._clock.now - job.queued_at > _MAX_HEALTHY_WAIT for job in first_jobs)

    def _advance(self, lane: _Lane) -> None:
        """Run turns until one has to wait for the card."""
        while lane.dialogs and not lane.is_writing:
            dialog = lane.dialogs[0]
            key = self._next_key(dialog.jobs[0], lane.card)
            if key is None:
                while dialog.jobs:
                    self._pass_value(dialog)
                self._end_turn(lane)
            elif self._gateway.own_holder(key):
                self._pass_value(dialog)
                self._end_turn(lane)
            elif lane.running_reads and lane.values_read < _READS_PER_BACKLOG_WRITE:
                return
            else:
                self._write(lane, key)

    def _next_key(self, job: _Job, card: Card) -> bytes | None:
        """Return the key of a job's next value, or None if that value is lost or its parent is on no card."""
        if job.position is None:
            card.contents.look_up(job.chain)
            job.position = self._find_start(job)
        key = job.chain[job.position]
        has_parent = job.is_trailing or not job.position or self._gateway.holder(job.chain[job.position - 1])
        is_available = key in self._memory or self._gateway.own_holder(key)
        return key if has_parent and is_available else None

    def _find_start(self, job: _Job) -> int:
        """Return the position from which on only the tier has the job's prefix."""
        position = job.first_new
        while position and not job.is_trailing:
            key = job.chain[position - 1]
            if self._gateway.own_holder(key) or key not in self._memory:
                break
            has_unknown_parent = position == 1 and self._values[key].parent
            if has_unknown_parent:
                break
            self._memory.look_up([key])
            position -= 1
        return position

    def _write(self, lane: _Lane, key: bytes) -> None:
        def finish() -> None:
            self._gateway.cards.store([key], lane.card)
            lane.is_writing = False
            self._pass_value(lane.dialogs[0])
            self._end_turn(lane)
            self._advance(lane)

        lane.is_writing = True
        lane.values_read = max(0, lane.values_read - _READS_PER_BACKLOG_WRITE)
        # A write on unlimited links completes within `send`, and would otherwise recurse for each value.
        lane.route.send(self, self._values[key].size, math.inf, lambda _: self._clock.call_later(0, finish))

    def _pass_value(self, dialog: _Dialog) -> None:
        """Move past a dialog's next value, and free its space."""
        job = dialog.jobs[0]
        position = job.first_new if job.position is None else job.position
        if position >= job.first_new:
            self._memory.release(job.chain[position])
            self._bytes -= self._values[job.chain[position]].size
        job.position = position + 1
        if job.position == len(job.chain):
            dialog.jobs.popleft()

    def _end_turn(self, lane: _Lane) -> None:
        dialog = lane.dialogs.popleft()
        if dialog.jobs:
            lane.dialogs.append(dialog)
        elif self._dialogs.get(dialog.anchor) is dialog:  # Another dialog may have reached the same anchor.
            del self._dialogs[dialog.anchor]


class Copier:
    """Writes values that were read from peers to the own cards, one at a time, while no client's PUT runs."""

    def __init__(self, cards: Cards, memory: PrefixCache, own: Sequence[Card]) -> None:
        self._cards = cards
        self._memory = memory
        self._routes = {card: _route_from_memory(card, _COPY_WEIGHT) for card in own}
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


def _route_from_memory(card: Card, weight: float = 1) -> Route:
    return Route({card.writes: 1, card.server.cpu: _WRITE_FROM_MEMORY_CPU}, weight)


def _read_route(card: Card, server: Server, fill_cpu: float) -> Route:
    if card.server is server:
        costs = {card.reads: 1, server.cpu: published_cpu(LOCAL_READ, CLIENT, GATEWAY, CARD) + fill_cpu}
    else:
        sender = {card.reads: 1, card.server.cpu: published_cpu(TCP_READ, CARD), card.server.outbound: 1}
        costs = sender | {server.inbound: 1, server.cpu: published_cpu(TCP_READ, CLIENT, GATEWAY) + fill_cpu}
    return Route(costs)
