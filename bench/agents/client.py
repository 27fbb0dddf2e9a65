"""A client of a simulated gateway. Sizes are emulated bytes."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from itertools import accumulate, filterfalse, takewhile
from typing import Generic, TypeVar

from akv_client import Region
from akv_client.transfer.gateway import Block, block_size
from akv_client.values import MEMORY_CARD, GetResult, Status

from bench.agents.clock import Clock
from bench.agents.eviction import Value
from bench.agents.gateway import Card, Gateway
from bench.agents.links import Route

_T = TypeVar("_T")

# As measured by `make bench WHAT=lookup`.
LOOKUP_SECONDS = 0.002
_SECONDS_PER_FOUND_KEY = 6e-6
_TRANSFER_LATENCY = 0.0003
# A gateway times out shortly before its client does, and returns the values that have arrived.
_GATEWAY_TIMEOUT_FRACTION = 0.9
_BACKLOG_POLL_SECONDS = 0.001


class Call(Generic[_T]):
    """A stand-in for `akv_client.Request`."""

    _value: _T

    def __init__(self) -> None:
        self.done = False
        self.card = 0
        self.own_card = 0
        self.own_keys = b""
        self.memory_keys = b""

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
    has_max_age = False

    def __init__(self, clock: Clock, gateway: Gateway) -> None:
        self.on_completion: Callable[[], None] = lambda: None
        self.has_memory_tier = bool(gateway.memory.capacity)
        self.has_backlog = self.has_memory_tier
        self._clock = clock
        self._gateway = gateway
        self._cards = gateway.cards

    def submit_match_prefix(self, keys: Sequence[bytes], *, timeout: float) -> Call[int]:
        found = list(takewhile(self._is_stored, keys))
        return self._lookup(len(found), found, misses=len(keys) - len(found))

    def submit_exists(
        self, keys: Sequence[bytes], *, timeout: float, anchor: bytes | None = None
    ) -> Call[list[bool]]:
        if not anchor:
            return self._lookup(list(map(self._is_stored, keys)), keys)
        call: Call[list[bool]] = Call()
        self._look_up_on_card(call, keys, anchor, self._clock.now + _GATEWAY_TIMEOUT_FRACTION * timeout)
        return call

    def submit_anchor(
        self, hashes: Sequence[bytes], *, timeout: float, extend: bool = False, memory_only: bool = False
    ) -> Call[bool]:
        self._gateway.anchor(hashes)
        if memory_only and extend:
            self._gateway.backlog.extend_dialog(hashes[0], hashes[-1])
        return self._locate(Call(), True, [], b"")

    def submit_get(
        self, keys: Sequence[bytes], buffers: Sequence[Block], *, timeout: float, keep_copy: bool = True
    ) -> Call[list[GetResult]]:
        gateway = self._gateway
        call: Call[list[GetResult]] = Call()
        results = dict.fromkeys(keys, GetResult(Status.MISS, 0))
        parts = gateway.start_read(keys)

        def on_end(route: Route, count: int) -> None:
            arrived = parts.pop(route)[:count]
            results.update((key, GetResult(Status.OK, self._cards.values[key].size)) for key in arrived)
            gateway.backlog.end_read(route, count)
            if route is not gateway.memory_reads:
                gateway.fill_memory(arrived)
                if keep_copy and gateway.has_peers:
                    gateway.copier.add(filterfalse(gateway.own_holder, arrived), gateway.own[0])
            if not parts:
                self._finish_after(_TRANSFER_LATENCY, call, list(results.values()))

        if not parts:
            self._finish_after(_TRANSFER_LATENCY, call, list(results.values()))
        for route, part in list(parts.items()):
            gateway.backlog.begin_read(route)
            self._transfer(route, part, timeout, partial(on_end, route))
        return call

    def submit_put(
        self,
        keys: Sequence[bytes],
        buffers: Sequence[Block],
        prefix: Sequence[bytes] = (),
        *,
        timeout: float,
        anchor: bytes,
        trailing: bool = False,
        memory_only: bool = False,
    ) -> Call[list[Status]]:
        parent = prefix[-1] if prefix else None
        for key, buffer in zip(keys, buffers, strict=True):
            self._cards.values[key] = Value(block_size(buffer), None if trailing else parent, trailing)
            parent = key
        if memory_only:
            return self._write_back(keys, prefix, anchor, timeout, trailing=trailing)
        card = self._gateway.own_holder(anchor)
        assert card, "a connector anchors a prompt before it stores the prompt"
        return self._write_through(keys, card, timeout)

    def is_busy(self, buffer: Block) -> bool:
        return False

    def allocate(self, size: int) -> Region:
        return Region(memoryview(bytearray(size)))

    def announce(self, fingerprints: Mapping[str, Mapping[str, str]], state: object) -> None:
        for parts in fingerprints.values():
            if "weights" in parts and parts not in self._cards.fingerprints:
                self._cards.fingerprints.append(parts)

    def count_misses(self, reason: object, keys: int) -> None:
        """Do nothing, because the simulated gateway counts no misses."""

    def count_restored_tokens(self, tokens: int) -> None:
        """Do nothing, like `count_misses`."""

    def count_prompt_tokens(self, tokens: object) -> None:
        """Do nothing, like `count_misses`."""

    def count_saved_prefill(self, seconds: float) -> None:
        """Do nothing, like `count_misses`."""

    def engine_history(self, *, timeout: float) -> list[object]:
        return []

    def _is_stored(self, key: bytes) -> bool:
        return key in self._gateway.memory or bool(self._gateway.holder(key))

    def _lookup(self, value: _T, keys: Sequence[bytes], misses: int = 0) -> Call[_T]:
        """Search the memory and the cards for `keys`, and report `misses` further keys as absent."""
        memory = self._gateway.memory
        holders = [*map(self._gateway.holder, keys), *[None] * misses]
        in_memory = bytes(key in memory for key in keys) + bytes(misses)
        memory.look_up(keys)
        for card in set(filter(None, holders)):
            card.contents.look_up(keys)
        call = self._locate(Call(), value, holders, in_memory)
        if self.has_memory_tier:
            call.memory_keys = in_memory
        return call

    def _look_up_on_card(
        self, call: Call[list[bool]], keys: Sequence[bytes], anchor: bytes, deadline: float
    ) -> None:
        """Search the own cards, once none of the keys is in the backlog."""
        if not any(map(self._gateway.memory.is_claimed, keys)):
            holders = list(map(self._gateway.own_holder, keys))
            self._locate(call, list(map(bool, holders)), holders, bytes(len(keys)))
            if card := self._gateway.own_holder(anchor):
                call.card = card.id
                card.contents.look_up(keys)
        elif self._clock.now < deadline:
            retry = partial(self._look_up_on_card, call, keys, anchor, deadline)
            self._clock.call_later(_BACKLOG_POLL_SECONDS, retry)
        else:
            self._finish_after(0, call, [False] * len(keys))

    def _locate(
        self, call: Call[_T], value: _T, holders: Sequence[Card | None], in_memory: bytes
    ) -> Call[_T]:
        """Complete and return a lookup's call, which names the farthest source of its keys."""
        own = self._gateway.own
        places = list(zip(holders, in_memory, strict=True))
        on_cards = [card for card, is_in_memory in places if card and not is_in_memory]
        if self._gateway.has_peers:
            call.own_card = next((card for card in holders if card and card in own), own[0]).id
            call.own_keys = bytes(is_in_memory or card in own for card, is_in_memory in places)
        if on_cards:
            on_peers = [card for card in on_cards if card not in own]
            call.card = (on_peers or on_cards)[-1].id
        else:
            call.card = MEMORY_CARD if any(in_memory) else call.own_card
        found = len(on_cards) + sum(in_memory)
        self._finish_after(LOOKUP_SECONDS + _SECONDS_PER_FOUND_KEY * found, call, value)
        return call

    def _write_through(self, keys: Sequence[bytes], card: Card, timeout: float) -> Call[list[Status]]:
        call: Call[list[Status]] = Call()

        def on_end(count: int) -> None:
            self._cards.store(keys[:count], card)
            self._gateway.fill_memory(keys)
            self._gateway.copier.end_put()
            results = [Status.OK] * count + [Status.NOT_STORED] * (len(keys) - count)
            self._finish_after(_TRANSFER_LATENCY, call, results)

        self._gateway.copier.begin_put()
        self._transfer(self._gateway.writes[card], keys, timeout, on_end)
        return call

    def _write_back(
        self, keys: Sequence[bytes], prefix: Sequence[bytes], anchor: bytes, timeout: float, *, trailing: bool
    ) -> Call[list[Status]]:
        call: Call[list[Status]] = Call()

        def on_end(count: int) -> None:
            is_complete = count == len(keys)
            is_taken = is_complete and self._gateway.backlog.add(keys, prefix, anchor, trailing=trailing)
            call.memory_keys = bytes([is_taken]) * len(keys)
            self._gateway.copier.end_put()
            self._finish_after(_TRANSFER_LATENCY, call, [Status.NOT_STORED] * len(keys))

        self._gateway.copier.begin_put()
        self._transfer(self._gateway.memory_writes, keys, timeout, on_end)
        return call

    def _transfer(
        self, route: Route, keys: Iterable[bytes], timeout: float, on_end: Callable[[int], None]
    ) -> None:
        """Transfer values in order. `on_end` receives the number of completely transferred values."""
        ends = list(accumulate(self._cards.values[key].size for key in keys))

        def count_values(missing: float) -> None:
            on_end(bisect_right(ends, ends[-1] - missing))

        route.send(self, ends[-1], _GATEWAY_TIMEOUT_FRACTION * timeout, count_values)

    def _finish_after(self, seconds: float, call: Call[_T], value: _T) -> None:
        def finish() -> None:
            call.finish(value)
            self.on_completion()

        self._clock.call_later(seconds, finish)
