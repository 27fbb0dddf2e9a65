"""A client of a simulated gateway. Sizes are emulated bytes."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from itertools import accumulate, islice, takewhile
from typing import Generic, TypeVar

from akv_client import Region
from akv_client.transfer.gateway import Block, block_size
from akv_client.values import GetResult, Status

from bench.agents.clock import Clock
from bench.agents.gateway import Card, Gateway
from bench.agents.links import Route

_T = TypeVar("_T")

# As measured by `make bench WHAT=lookup`.
LOOKUP_SECONDS = 0.002
_SECONDS_PER_FOUND_KEY = 6e-6
_TRANSFER_LATENCY = 0.0003
# A gateway times out shortly before its client does, and returns the values that have arrived.
_GATEWAY_TIMEOUT_FRACTION = 0.9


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

    def finish(self, value: _T) -> None:
        self._value = value
        self.done = True


class SimulatedClient:
    """The part of `akv_client.Client` that a connector uses. No bytes are copied.

    Attributes:
        on_completion: Called whenever a call is done.
    """

    connected = True

    def __init__(self, clock: Clock, gateway: Gateway) -> None:
        self.on_completion: Callable[[], None] = lambda: None
        self._clock = clock
        self._gateway = gateway
        self._cards = gateway.cards

    def submit_match_prefix(self, keys: Sequence[bytes], *, timeout: float) -> Call[int]:
        holders = list(takewhile(bool, map(self._gateway.holder, keys)))
        return self._lookup(len(holders), holders + [None] * (len(keys) - len(holders)))

    def submit_exists(
        self, keys: Sequence[bytes], *, timeout: float, anchor: bytes | None = None
    ) -> Call[list[bool]]:
        holders = list(map(self._gateway.own_holder if anchor else self._gateway.holder, keys))
        call = self._lookup(list(map(bool, holders)), holders)
        if anchor and (card := self._gateway.own_holder(anchor)):
            call.card = card.id
        return call

    def submit_anchor(self, hashes: Sequence[bytes], *, timeout: float, extend: bool = False) -> Call[bool]:
        self._gateway.anchor(hashes)
        return self._lookup(True, [])

    def submit_get(
        self, keys: Sequence[bytes], buffers: Sequence[Block], *, timeout: float, keep_copy: bool = True
    ) -> Call[list[GetResult]]:
        call: Call[list[GetResult]] = Call()
        results = dict.fromkeys(keys, GetResult(Status.MISS, 0))
        sizes: dict[Card, dict[bytes, int]] = {}
        for key, buffer in zip(keys, buffers, strict=True):
            card = self._gateway.holder(key)
            assert card, "a connector reads only what a lookup has found, and nothing is evicted"
            sizes.setdefault(card, {})[key] = block_size(buffer)

        def on_end(card: Card, count: int) -> None:
            for key, size in islice(sizes.pop(card).items(), count):
                results[key] = GetResult(Status.OK, size)
                if keep_copy:
                    self._gateway.keep_copy(key, size)
            if not sizes:
                self._finish_after(_TRANSFER_LATENCY, call, list(results.values()))

        for card in list(sizes):
            self._transfer(self._gateway.reads[card], sizes[card].values(), timeout, partial(on_end, card))
        return call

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
        call: Call[list[Status]] = Call()
        card = self._gateway.own_holder(anchor)
        assert card, "a connector anchors a prompt before it stores the prompt"

        def on_end(count: int) -> None:
            self._cards.add(keys[:count], card)
            results = [Status.OK] * count + [Status.NOT_STORED] * (len(keys) - count)
            self._finish_after(_TRANSFER_LATENCY, call, results)

        self._transfer(self._gateway.writes[card], map(block_size, buffers), timeout, on_end)
        return call

    def is_busy(self, buffer: Block) -> bool:
        return False

    def allocate(self, size: int) -> Region:
        return Region(memoryview(bytearray(size)))

    def announce(self, fingerprints: Mapping[str, Mapping[str, str]]) -> None:
        for parts in fingerprints.values():
            if parts not in self._cards.fingerprints:
                self._cards.fingerprints.append(parts)

    def count_misses(self, reason: object, keys: int) -> None:
        """Do nothing, because the simulated gateway counts no misses."""

    def count_restored_tokens(self, tokens: int) -> None:
        """Do nothing, like `count_misses`."""

    def _lookup(self, value: _T, holders: Sequence[Card | None]) -> Call[_T]:
        call: Call[_T] = Call()
        own = self._gateway.own
        found = [card for card in holders if card]
        if self._gateway.has_peers:
            call.own_card = next((card for card in found if card in own), own[0]).id
            call.own_keys = bytes(card in own for card in holders)
        peers = [card for card in found if card not in own]
        call.card = (peers or found)[-1].id if found else call.own_card
        self._finish_after(LOOKUP_SECONDS + _SECONDS_PER_FOUND_KEY * len(found), call, value)
        return call

    def _transfer(
        self, route: Route, sizes: Iterable[int], timeout: float, on_end: Callable[[int], None]
    ) -> None:
        """Transfer values in order. `on_end` receives the number of completely transferred values."""
        ends = list(accumulate(sizes))

        def count_values(missing: float) -> None:
            on_end(bisect_right(ends, ends[-1] - missing))

        route.send(self, ends[-1], _GATEWAY_TIMEOUT_FRACTION * timeout, count_values)

    def _finish_after(self, seconds: float, call: Call[_T], value: _T) -> None:
        def finish() -> None:
            call.finish(value)
            self.on_completion()

        self._clock.call_later(seconds, finish)
