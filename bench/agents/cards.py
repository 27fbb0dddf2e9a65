"""Simulated cards, and a client that reaches them without a gateway. Sizes are emulated bytes."""

from __future__ import annotations

import math
import random
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import accumulate, takewhile
from typing import Generic, TypeVar

from akv_client import Region
from akv_client.transfer.gateway import Block, block_size
from akv_client.values import GetResult, Status

from bench.agents.clock import Clock

_T = TypeVar("_T")

# As measured by `make bench WHAT=lookup`.
LOOKUP_SECONDS = 0.002
_SECONDS_PER_FOUND_KEY = 6e-6
_TRANSFER_LATENCY = 0.0003
# A gateway times out shortly before its client does, and returns the values that have arrived.
_GATEWAY_TIMEOUT_FRACTION = 0.9


@dataclass(eq=False)
class _Flow:
    remaining: float
    on_end: Callable[[float], None]


class Link:
    """One direction of a card's link.

    Clients get equal shares of the bandwidth, and each client's transfers run in order.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._rate = math.inf
        self._queues: dict[object, deque[_Flow]] = {}
        self._updated_at = clock.now
        self._version = 0

    def set_rate(self, bytes_per_second: float) -> None:
        self._advance()
        self._rate = bytes_per_second
        self._plan()

    def send(self, client: object, size: int, timeout: float, on_end: Callable[[float], None]) -> None:
        """Start a transfer. `on_end` receives the number of unsent bytes, which is 0 except on a timeout."""
        if self._rate == math.inf:
            on_end(0)
            return
        flow = _Flow(size, on_end)
        self._advance()
        self._queues.setdefault(client, deque()).append(flow)
        self._plan()
        self._clock.call_later(timeout, partial(self._expire, client, flow))

    def _expire(self, client: object, flow: _Flow) -> None:
        if flow in self._queues.get(client, ()):
            self._advance()
            self._end(client, flow, max(0, flow.remaining))

    def _complete(self, version: int, client: object) -> None:
        if version == self._version:
            self._advance()
            self._end(client, self._queues[client][0], 0)

    def _end(self, client: object, flow: _Flow, missing: float) -> None:
        self._queues[client].remove(flow)
        if not self._queues[client]:
            del self._queues[client]
        self._plan()
        flow.on_end(missing)

    def _advance(self) -> None:
        for queue in self._queues.values():
            queue[0].remaining -= self._rate * (self._clock.now - self._updated_at) / len(self._queues)
        self._updated_at = self._clock.now

    def _plan(self) -> None:
        """Schedule the next completion of a transfer, and invalidate the previously scheduled completion."""
        self._version += 1
        if self._queues:
            client = min(self._queues, key=lambda client: self._queues[client][0].remaining)
            seconds = max(0, self._queues[client][0].remaining) * len(self._queues) / self._rate
            self._clock.call_later(seconds, partial(self._complete, self._version, client))


class Cards:
    """Cards that never fill or fail. Their ids start at 1, and their links start unlimited.

    Attributes:
        locations: The card of each stored key and of each anchored hash.
        next_cards: The cards to assign to the next new dialogs. If empty, a new dialog gets a random card.
        fingerprints: The distinct fingerprints that engines have announced, each as a digest by part.
    """

    def __init__(self, clock: Clock, count: int, seed: int) -> None:
        self.reads = {card: Link(clock) for card in range(1, count + 1)}
        self.writes = {card: Link(clock) for card in self.reads}
        self.locations: dict[bytes, int] = {}
        self.next_cards: deque[int] = deque()
        self.fingerprints: list[Mapping[str, str]] = []
        self._random = random.Random(f"cards {seed}")

    def set_rate(self, bytes_per_second: float, readers: int = 1) -> None:
        """Limit the links. The read rate is divided among `readers` GPUs that each read the same bytes."""
        for link in self.reads.values():
            link.set_rate(bytes_per_second / readers)
        for link in self.writes.values():
            link.set_rate(bytes_per_second)

    def anchor(self, hashes: Sequence[bytes]) -> int:
        """Keep a prompt on the card of its first block, and return that card."""
        card = self.locations.get(hashes[0])
        if card is None:
            card = self.next_cards.popleft() if self.next_cards else self._random.randint(1, len(self.reads))
        self.locations.update(dict.fromkeys(hashes, card))
        return card


class Call(Generic[_T]):
    """A stand-in for `akv_client.Request`."""

    _value: _T

    def __init__(self) -> None:
        self.done = False
        self.card = 0
        self.own_card = 0
        self.own_keys = b""

    def result(self) -> _T:
        assert self.done
        return self._value

    def finish(self, value: _T, card: int) -> None:
        self._value = value
        self.card = card
        self.done = True


class SimulatedClient:
    """The part of `akv_client.Client` that a connector uses. No bytes are copied.

    Attributes:
        on_completion: Called whenever a call is done.
    """

    connected = True

    def __init__(self, clock: Clock, cards: Cards) -> None:
        self.on_completion: Callable[[], None] = lambda: None
        self._clock = clock
        self._cards = cards

    def submit_match_prefix(self, keys: Sequence[bytes], *, timeout: float) -> Call[int]:
        found = list(takewhile(self._cards.locations.__contains__, keys))
        return self._lookup(len(found), self._cards.locations[found[-1]] if found else 0, len(found))

    def submit_exists(
        self, keys: Sequence[bytes], *, timeout: float, anchor: bytes | None = None
    ) -> Call[list[bool]]:
        locations = self._cards.locations
        found = [key for key in keys if key in locations]
        last = anchor or (found[-1] if found else b"")
        return self._lookup([key in locations for key in keys], locations.get(last, 0), len(found))

    def submit_anchor(self, hashes: Sequence[bytes], *, timeout: float, extend: bool = False) -> Call[bool]:
        return self._lookup(True, self._cards.anchor(hashes), found=0)

    def submit_get(
        self, keys: Sequence[bytes], buffers: Sequence[Block], *, timeout: float
    ) -> Call[list[GetResult]]:
        sizes = [block_size(buffer) for buffer in buffers]

        def results(count: int) -> list[GetResult]:
            arrived = [GetResult(Status.OK, size) for size in sizes[:count]]
            return arrived + [GetResult(Status.MISS, 0)] * (len(keys) - count)

        # A connector reads only what a lookup has found, and nothing is evicted.
        return self._transfer(self._cards.reads[self._cards.locations[keys[0]]], sizes, timeout, results)

    def submit_put(
        self,
        keys: Sequence[bytes],
        buffers: Sequence[Block],
        prefix: Sequence[bytes] = (),
        *,
        anchor: bytes,
        timeout: float,
        trailing: bool = False,
    ) -> Call[list[Status]]:
        card = self._cards.locations[anchor]

        def results(count: int) -> list[Status]:
            self._cards.locations.update(dict.fromkeys(keys[:count], card))
            return [Status.OK] * count + [Status.NOT_STORED] * (len(keys) - count)

        sizes = [block_size(buffer) for buffer in buffers]
        return self._transfer(self._cards.writes[card], sizes, timeout, results)

    def is_busy(self, buffer: Block) -> bool:
        return False

    def allocate(self, size: int) -> Region:
        return Region(memoryview(bytearray(size)))

    def announce(self, fingerprints: Mapping[str, Mapping[str, str]]) -> None:
        for parts in fingerprints.values():
            if parts not in self._cards.fingerprints:
                self._cards.fingerprints.append(parts)

    def count_misses(self, reason: object, keys: int) -> None:
        """Do nothing, because the simulation has no gateway that counts misses."""

    def count_restored_tokens(self, tokens: int) -> None:
        """Do nothing, like `count_misses`."""

    def _lookup(self, value: _T, card: int, found: int) -> Call[_T]:
        call: Call[_T] = Call()
        seconds = LOOKUP_SECONDS + _SECONDS_PER_FOUND_KEY * found
        self._clock.call_later(seconds, partial(self._finish, call, value, card))
        return call

    def _transfer(
        self, link: Link, sizes: list[int], timeout: float, results: Callable[[int], _T]
    ) -> Call[_T]:
        """Transfer values in order. `results` receives the number of completely transferred values."""
        call: Call[_T] = Call()
        ends = list(accumulate(sizes))

        def on_end(missing: float) -> None:
            value = results(bisect_right(ends, ends[-1] - missing))
            self._clock.call_later(_TRANSFER_LATENCY, partial(self._finish, call, value, 0))

        link.send(self, ends[-1], _GATEWAY_TIMEOUT_FRACTION * timeout, on_end)
        return call

    def _finish(self, call: Call[_T], value: _T, card: int) -> None:
        call.finish(value, card)
        self.on_completion()
