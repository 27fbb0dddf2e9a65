"""The resources for which transfers compete: drives, network links and cores. Sizes are emulated bytes."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial

from bench.agents.clock import Clock


@dataclass(eq=False)
class _Flow:
    remaining: float
    on_end: Callable[[float], None]
    weight: float


class Link:
    """A resource with a limited rate, such as one direction of a card's drives. It starts unlimited.

    Clients share the rate in proportion to their weights, and each client's transfers run in order.

    Attributes:
        carried: The bytes that the link has moved while its rate was limited.
    """

    def __init__(self, clock: Clock) -> None:
        self.carried = 0.0
        self._clock = clock
        self._rate = math.inf
        self._queues: dict[object, deque[_Flow]] = {}
        self._updated_at = clock.now
        self._version = 0

    def set_rate(self, bytes_per_second: float) -> None:
        self._advance()
        self._rate = bytes_per_second
        self._plan()

    def send(
        self, client: object, size: float, timeout: float, on_end: Callable[[float], None], weight: float = 1
    ) -> None:
        """Start a transfer. `on_end` receives the number of unsent bytes, which is 0 except on a timeout."""
        if self._rate == math.inf:
            on_end(0)
            return
        flow = _Flow(size, on_end, weight)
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

    def _total_weight(self) -> float:
        return sum(queue[0].weight for queue in self._queues.values())

    def _advance(self) -> None:
        if self._queues:
            moved = self._rate * (self._clock.now - self._updated_at)
            self.carried += moved
            share = moved / self._total_weight()
            for queue in self._queues.values():
                queue[0].remaining -= share * queue[0].weight
        self._updated_at = self._clock.now

    def _plan(self) -> None:
        """Schedule the next completion of a transfer, and invalidate the previously scheduled completion."""
        self._version += 1
        if self._queues:
            shares = {client: queue[0].remaining / queue[0].weight for client, queue in self._queues.items()}
            client = min(shares, key=shares.__getitem__)
            seconds = max(0, shares[client]) * self._total_weight() / self._rate
            self._clock.call_later(seconds, partial(self._complete, self._version, client))


@dataclass(frozen=True, eq=False)
class Route:
    """Links that a transfer uses at the same time. The transfer ends when the slowest link has carried it.

    Attributes:
        costs: For each link, the units of its rate that one byte of the transfer consumes.
        weight: See `Link.send`.
    """

    costs: Mapping[Link, float]
    weight: float = 1

    def send(self, client: object, size: int, timeout: float, on_end: Callable[[float], None]) -> None:
        """Start a transfer, as `Link.send` does. A client's transfers on other routes run concurrently."""
        missing: list[float] = []

        def on_link_end(cost: float, unsent: float) -> None:
            missing.append(unsent / cost)
            if len(missing) == len(self.costs):
                on_end(max(missing))

        for link, cost in self.costs.items():
            link.send((self, client), size * cost, timeout, partial(on_link_end, cost), self.weight)


class Server:
    """A GPU server's full-duplex network link, and the cores of its gateway and cards.

    Attributes:
        cpu: Its rate is 1 GB/s per core, so that a route's cost on it is in CPU seconds per GB.
    """

    def __init__(self, clock: Clock) -> None:
        self.inbound = Link(clock)
        self.outbound = Link(clock)
        self.cpu = Link(clock)
