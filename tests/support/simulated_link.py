"""A card's link in virtual time, and connectors that use it through the real `CardQueue`."""

from __future__ import annotations

import heapq
import itertools
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

from akv_client.connector_options import ConnectorOptions
from akv_client.transfer.card_queue import TRICKLE_TOKENS_PER_SECOND, CardQueue, Direction, Transfer, Turn

BLOCK_TOKENS = 16
IO_TIMEOUT = ConnectorOptions().io_timeout


@dataclass(eq=False)
class _Request:
    connector: Connector
    batch: Turn
    moved: int = 0
    answered: bool = False


class Link:
    """Moves one block at a time, in either direction. The attributes may change during a run.

    Attributes:
        rate: Bytes per second. With 0, the card hangs forever.
        latency: Seconds before a request's first block can be moved.
        fifo: Serve requests in order, as a disk does. Otherwise serve the connectors round-robin, as a
            network does.
    """

    def __init__(self, rate: float, block_bytes: int, latency: float = 0.0005, fifo: bool = False) -> None:
        self.rate = rate
        self.block_bytes = block_bytes
        self.latency = latency
        self.fifo = fifo
        self.now = 0.0
        self._events: list[tuple[float, int, Callable[[], object]]] = []
        self._order = itertools.count()
        self._flows: dict[Connector | None, deque[_Request]] = {}
        self._busy = False

    def after(self, seconds: float, action: Callable[[], object]) -> None:
        heapq.heappush(self._events, (self.now + seconds, next(self._order), action))

    def run(self, seconds: float = 3600) -> None:
        end = self.now + seconds
        while self._events and self._events[0][0] <= end:
            self.now, _, action = heapq.heappop(self._events)
            action()
        self.now = end

    def send(self, connector: Connector, batch: Turn) -> None:
        request = _Request(connector, batch)
        self.after(self.latency, lambda: self._enqueue(request))
        self.after(IO_TIMEOUT, lambda: self._answer(request))

    def _enqueue(self, request: _Request) -> None:
        blocks = [request] * (request.batch.size // self.block_bytes)
        self._flows.setdefault(None if self.fifo else request.connector, deque()).extend(blocks)
        self._start_block()

    def _start_block(self) -> None:
        if self._busy or not self._flows or not self.rate:
            return
        flow = next(iter(self._flows))
        blocks = self._flows.pop(flow)
        request = blocks.popleft()
        if blocks:
            self._flows[flow] = blocks
        self._busy = True
        # A command cannot be cancelled, so the blocks of a request that timed out still occupy the link.
        self.after(self.block_bytes / self.rate, lambda: self._end_block(request))

    def _end_block(self, request: _Request) -> None:
        self._busy = False
        request.moved += self.block_bytes
        if request.moved == request.batch.size:
            self._answer(request)
        self._start_block()

    def _answer(self, request: _Request) -> None:
        if not request.answered:
            request.answered = True
            request.connector.receive(request.batch, request.moved)


class Connector:
    """A stand-in for `TransferRunner` that runs the transfers of one card.

    Attributes:
        seconds: The duration of each finished transfer.
        paused_until: The process handles no reply before this time.
    """

    def __init__(self, link: Link) -> None:
        self.loads = CardQueue(IO_TIMEOUT)
        self.seconds: dict[Transfer, float] = {}
        self.paused_until = 0.0
        self._link = link
        self._queues = {"load": self.loads, "store": CardQueue(IO_TIMEOUT, yields_to=self.loads)}
        self._running: list[Transfer] = []

    def start(self, tokens: int, direction: Direction = "load", priority: int = 0) -> Transfer:
        size = tokens // BLOCK_TOKENS * self._link.block_bytes
        transfer = Transfer(direction, 1, size, tokens / TRICKLE_TOKENS_PER_SECOND, self._link.now)
        transfer.priority = priority
        self._running.append(transfer)
        self._queues[direction].offer(transfer, size, self._link.now)
        self._advance()
        return transfer

    def receive(self, batch: Turn, moved: int) -> None:
        now = self._link.now
        if now < self.paused_until:
            self._link.after(self.paused_until - now, lambda: self.receive(batch, moved))
            return
        queue = self._queues[batch.transfer.direction]
        queue.finish(batch, moved, timed_out=moved < batch.size, now=now)
        if moved < batch.size:
            queue.offer(batch.transfer, batch.size - moved, now)
        self._advance()

    def _advance(self) -> None:
        link = self._link
        for queue in self._queues.values():
            while turn := queue.next_batch():
                transfer, limit = turn
                size = min(transfer.offered, max(1, limit // link.block_bytes) * link.block_bytes)
                link.send(self, queue.start(transfer, size, link.now))
        for transfer in [transfer for transfer in self._running if transfer.outcome]:
            self._running.remove(transfer)
            self.seconds[transfer] = link.now - transfer.queued_at
