"""Sends the batches that each `CardQueue` schedules."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any, Protocol

from akv_client.request import Request
from akv_client.transfer.card_queue import CardQueue, Direction, Outcome, Transfer, Turn
from akv_client.transfer.gateway import Block, Gateway, Reply, block_size
from akv_client.transfer.rate import Rate
from akv_client.transfer.tasks import TaskLoop, next_poll
from akv_client.values import MEMORY_CARD, Status


class Piece:
    """Consecutive blocks of a transfer, with their memory.

    Args:
        buffers: The blocks' memory.
        submit: Sends a GET or PUT, given a slice of the blocks and a `timeout`.

    Attributes:
        result: True for each block that was moved. Completes when none is in flight or waiting to be sent.
    """

    def __init__(self, buffers: Sequence[Block], submit: Callable[..., Request[list[Any]]]) -> None:
        self.buffers = buffers
        self.submit = submit
        self.sizes = [block_size(buffer) for buffer in buffers]
        self.unsent = deque(range(len(buffers)))
        self.moved = [False] * len(buffers)
        self.batches_in_flight = 0
        self.result: Future[list[bool]] = Future()

    def take(self, max_bytes: int) -> slice:
        """Dequeue the next unsent blocks, up to `max_bytes` but at least one block, and return their indices.

        The blocks are consecutive, because the gateway treats a PUT's keys as consecutive blocks of a prompt.
        """
        start = self.unsent.popleft()
        stop = start + 1
        size = self.sizes[start]
        while self.unsent and self.unsent[0] == stop and size + self.sizes[stop] <= max_bytes:
            size += self.sizes[self.unsent.popleft()]
            stop += 1
        return slice(start, stop)


class Stager(Protocol):
    """Has too few buffers for all of its transfers, and so gives a transfer one only when it is its turn."""

    def can_stage(self, transfer: Transfer) -> bool:
        """Return True if a buffer is available for the transfer's next piece."""

    def stage(self, transfer: Transfer) -> Piece:
        """Take that buffer, and return the piece."""


class TransferRunner:
    """Moves the blocks of all transfers. Only `load_rates` may be called outside the loop's tasks."""

    def __init__(self, gateway: Gateway, loop: TaskLoop) -> None:
        self._gateway = gateway
        self._loop = loop
        self._queues: dict[int, dict[Direction, CardQueue]] = {}
        self._pieces: dict[Transfer, list[Piece]] = {}
        self._staged: dict[Transfer, tuple[Stager, Future[None]]] = {}

    def move(self, transfer: Transfer, piece: Piece) -> None:
        """Queue the next blocks of a transfer, which keeps its place in the card's queue until it ends."""
        self._offer(transfer, piece)
        self._advance(transfer)

    def move_staged(self, transfer: Transfer, stager: Stager) -> Future[None]:
        """Queue a whole transfer, whose pieces come from `stager`. The future completes when it ends."""
        ended: Future[None] = Future()
        self._staged[transfer] = (stager, ended)
        transfer.unstaged = transfer.size
        self._queue(transfer).offer(transfer, 0, time.monotonic())
        self._advance(transfer)
        return ended

    def resume(self, card: int) -> None:
        """Send the batches that a card can take now. Call when a `Stager` has a buffer again."""
        for queue in self._queues.get(card, {}).values():
            while turn := queue.next_batch(self._can_stage):
                self._start_batch(queue, *turn)

    def cancel(self, transfer: Transfer) -> None:
        """Cancel a transfer's unsent blocks. Batches in flight continue."""
        self._queue(transfer).end(transfer, Outcome.SHED)
        self._advance(transfer)

    def load_rates(self) -> dict[int, Rate]:
        """Return the read rates of the cards that have been saturated, by id."""
        rates = {card: queues["load"].rate for card, queues in self._queues.copy().items()}
        return {card: rate for card, rate in rates.items() if rate}

    def _queue(self, transfer: Transfer) -> CardQueue:
        if transfer.card not in self._queues:
            loads = CardQueue(self._gateway.io_timeout, has_window=transfer.card != MEMORY_CARD)
            stores = CardQueue(self._gateway.io_timeout, yields_to=loads)
            self._queues[transfer.card] = {"load": loads, "store": stores}
        return self._queues[transfer.card][transfer.direction]

    def _can_stage(self, transfer: Transfer) -> bool:
        stager, _ = self._staged[transfer]
        return stager.can_stage(transfer)

    def _offer(self, transfer: Transfer, piece: Piece) -> None:
        self._pieces.setdefault(transfer, []).append(piece)
        if piece.buffers:
            self._queue(transfer).offer(transfer, sum(piece.sizes), time.monotonic())

    def _advance(self, changed: Transfer) -> None:
        self.resume(changed.card)
        for transfer in [other for other in self._pieces if other is changed or other.outcome]:
            self._finish_pieces(transfer)
        for transfer in [other for other in self._staged if other.outcome]:
            _, ended = self._staged.pop(transfer)
            ended.set_result(None)

    def _finish_pieces(self, transfer: Transfer) -> None:
        for piece in self._pieces.pop(transfer):
            will_send_more = piece.unsent and transfer.outcome is None
            if piece.batches_in_flight or will_send_more:
                self._pieces.setdefault(transfer, []).append(piece)
            else:
                piece.result.set_result(piece.moved)

    def _start_batch(self, queue: CardQueue, transfer: Transfer, max_bytes: int) -> None:
        now = time.monotonic()
        if not transfer.started:
            self._gateway.stats.record(f"{transfer.direction}_queue_seconds", now - transfer.queued_at)
        if not transfer.offered:
            stager, _ = self._staged[transfer]
            self._offer(transfer, stager.stage(transfer))
            transfer.unstaged -= transfer.offered
        piece = next(piece for piece in self._pieces[transfer] if piece.unsent)
        blocks = piece.take(max_bytes)
        piece.batches_in_flight += 1
        batch = queue.start(transfer, sum(piece.sizes[blocks]), now)
        self._loop.submit(self._run_batch(batch, piece, blocks))

    async def _run_batch(self, batch: Turn, piece: Piece, blocks: slice) -> None:
        transfer = batch.transfer
        reply: Reply[list[Any]] = await self._gateway.call(
            transfer.direction, partial(piece.submit, blocks), miss=[]
        )
        for index, result in enumerate(reply.value, blocks.start):
            success = (Status.OK, piece.sizes[index]) if transfer.direction == "load" else Status.OK
            piece.moved[index] = result == success
        missing = [index for index in range(blocks.start, blocks.stop) if not piece.moved[index]]
        moved = batch.size - sum(piece.sizes[index] for index in missing)
        self._gateway.stats.record(f"{transfer.direction}_bytes", moved)

        self._queue(transfer).finish(batch, moved, timed_out=reply.timed_out, now=time.monotonic())
        if missing and transfer.outcome is None:
            await self._offer_again(transfer, piece, missing)
        piece.batches_in_flight -= 1
        self._advance(transfer)

    async def _offer_again(self, transfer: Transfer, piece: Piece, missing: list[int]) -> None:
        """Retry the blocks of a batch that timed out on a slow card, once their buffers are released."""
        deadline = time.monotonic() + self._gateway.io_timeout
        while self._gateway.is_busy([piece.buffers[index] for index in missing]):
            if transfer.outcome or time.monotonic() > deadline or not self._gateway.client.connected:
                self._queue(transfer).end(transfer, Outcome.FAILED)
                return
            await next_poll()
        piece.unsent = deque(sorted([*missing, *piece.unsent]))
        self._queue(transfer).offer(transfer, sum(piece.sizes[index] for index in missing), time.monotonic())
