"""Decides which transfer uses each card next, and when a transfer is aborted.

This module does no I/O and reads no clock. Times are in seconds and sizes in bytes. See
docs/internals/architecture.md.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Literal, Protocol, TypeVar

from akv_client.transfer.rate import FRESH_SECONDS, MIN_WINDOW, Rate, RateEstimator

Direction = Literal["load", "store"]

OVERTAKE_RATIO = 4
"""A transfer may overtake an older transfer that has at least this many times as many bytes remaining."""

PRIORITY_RATIO = 8
"""The oldest transfer gets one byte for this many bytes of better priorities, so that it cannot starve."""

TRICKLE_TOKENS_PER_SECOND = 250
"""The minimum useful restore rate. A card that stays below this rate counts as stalled."""

_BATCHES_PER_WINDOW = 4
_MAX_BATCH_BYTES = 32 << 20
# The maximum number of batches in flight per queue. The gateway limits a session's outstanding requests
# (`Limits.credits`), and all cards and the lookups share that limit.
_MAX_BATCHES = 16


class Outcome(enum.Enum):
    """The final state of a transfer."""

    COMPLETE = enum.auto()
    FAILED = enum.auto()  # A block was missing or refused.
    STALLED = enum.auto()  # The card hung or was too slow.
    SHED = enum.auto()  # The transfer was declined, dropped or cancelled.


@dataclass(eq=False)
class Transfer:
    """A load or store on one card. Its owner may offer the bytes in several pieces.

    Attributes:
        card: The gateway's id of the card, or 0 if that is unknown.
        size: The bytes of all pieces.
        trickle_seconds: A card that would need longer for this transfer alone counts as stalled.
        start_deadline: After this time, the transfer is dropped if it has not started, or if it is a store
            and its card has loads queued.
        priority: A transfer with a lower value goes first.
        remaining: The bytes that have not arrived.
        offered: The remaining bytes that are ready to send: they have a buffer and are not in flight.
        unstaged: The remaining bytes that get a buffer only when it is their turn.
        outcome: None until the transfer completes or is aborted. Batches may still be in flight afterwards.
    """

    direction: Direction
    card: int
    size: int
    trickle_seconds: float
    queued_at: float
    start_deadline: float = math.inf
    priority: int = 0
    remaining: int = field(init=False)
    offered: int = 0
    unstaged: int = 0
    started: bool = False
    outcome: Outcome | None = None

    def __post_init__(self) -> None:
        self.remaining = self.size


class Queued(Protocol):
    """Anything that waits for a card."""

    @property
    def remaining(self) -> int: ...


_Queued = TypeVar("_Queued", bound=Queued)


def _most_urgent(queue: Sequence[Transfer]) -> list[Transfer]:
    """Return the members of a non-empty queue that have its best priority."""
    best = min(member.priority for member in queue)
    return [member for member in queue if member.priority == best]


def being_served(queue: Sequence[_Queued]) -> list[_Queued]:
    """Return the members of a non-empty queue that may use the card now.

    These are the oldest member, and also the shortest if it is shorter by `OVERTAKE_RATIO`. So transfers of
    similar size complete one after another, a short transfer does not wait, and a long transfer cannot
    starve.
    """
    oldest = queue[0]
    shortest = min(queue, key=lambda member: member.remaining)
    overtakes = shortest is not oldest and shortest.remaining * OVERTAKE_RATIO <= oldest.remaining
    return [oldest, shortest] if overtakes else [oldest]


def bytes_until_done(remaining: int, ahead: Sequence[int]) -> int:
    """Estimate the bytes that a card moves until a transfer completes, including that transfer's bytes.

    Args:
        remaining: The bytes that the transfer has left.
        ahead: The bytes that each older transfer on the card has left.
    """
    not_overtaken = sum(other for other in ahead if other < remaining * OVERTAKE_RATIO)
    return min(sum(ahead) + remaining, 2 * (not_overtaken + remaining))


@dataclass(frozen=True)
class Turn:
    """One request to the gateway, with the progress of its transfer and its card at the time it was sent.

    Attributes:
        remaining: The transfer's bytes that had not arrived.
        delivered: The total bytes that the queue had moved.
        delivered_at: The time at which the queue's previous batch had completed, or its idle period ended.
        measures_latency: The batch is sent alone, to measure the card's latency.
    """

    transfer: Transfer
    size: int
    remaining: int
    delivered: int
    delivered_at: float
    measures_latency: bool


class CardQueue:
    """The queue of one card's loads, or of its stores. Not thread-safe.

    The owner calls `offer`, then `start` for each `next_batch`, and `finish` when a batch has completed.

    Args:
        grace: The seconds by which a card may fall behind the pace that its transfers' `trickle_seconds`
            require, before it counts as stalled.
        yields_to: A queue with higher priority. While it has transfers, this queue keeps at most one small
            batch in flight.
        has_window: False for the memory tier, which has no link that could become congested.
    """

    def __init__(self, grace: float, yields_to: CardQueue | None = None, *, has_window: bool = True) -> None:
        self.transfers: list[Transfer] = []
        self._grace = grace
        self._yields_to = yields_to
        self._has_window = has_window
        self._estimator = RateEstimator(grace)
        self._in_flight: list[Turn] = []
        self._delivered = 0
        self._delivered_at = -math.inf
        self._lag = 0.0
        self._overtaken_bytes = 0
        self._outranked_bytes = 0

    @property
    def rate(self) -> Rate | None:
        """The card's latest measured throughput, or None unless the card has been the bottleneck."""
        return self._estimator.rate

    def offer(self, transfer: Transfer, size: int, now: float) -> None:
        """Record that `size` more bytes of a transfer are ready to send.

        The first offer queues the transfer, or sheds it if its `start_deadline` has passed.
        """
        if not self._in_flight and now - self._delivered_at > FRESH_SECONDS:
            self._estimator.restart(now)
        transfer.offered += size
        if transfer.outcome is None and transfer not in self.transfers:
            self.transfers.append(transfer)
            self._shed_if_late(transfer, now)

    def end(self, transfer: Transfer, outcome: Outcome) -> None:
        """Remove a transfer from the queue, and set its outcome unless that is already set."""
        transfer.outcome = transfer.outcome or outcome
        if transfer in self.transfers:
            self.transfers.remove(transfer)
        if outcome is Outcome.COMPLETE or not self.transfers:
            self._lag = 0

    def next_batch(
        self, can_stage: Callable[[Transfer], bool] = lambda _: False
    ) -> tuple[Transfer, int] | None:
        """Choose the next batch, without changing the queue.

        Args:
            can_stage: Returns True if a transfer's `unstaged` bytes can get a buffer now.

        Returns:
            The transfer to send from, and the batch's size limit in bytes, which a single block may exceed.
            None if no more bytes may be in flight, or no bytes have a buffer.
        """
        size = self._batch_size()
        candidates = self.transfers if size else []
        ready = [each for each in candidates if each.offered or (each.unstaged and can_stage(each))]
        if not ready:
            return None
        if self._outranked_bytes > 0:
            return ready[0], size
        served = being_served(_most_urgent(ready))
        transfer = served[0] if self._overtaken_bytes > 0 else served[-1]
        return transfer, size

    def start(self, transfer: Transfer, size: int, now: float) -> Turn:
        """Record that `size` offered bytes were sent, and return the batch to pass to `finish`."""
        if not self._in_flight:  # Idle time does not count against the card.
            self._delivered_at = now
        self._count_turn(transfer, size)
        transfer.offered -= size
        transfer.started = True
        measures_latency = self._has_window and self._estimator.needs_latency
        batch = Turn(
            transfer, size, transfer.remaining, self._delivered, self._delivered_at, measures_latency
        )
        self._in_flight.append(batch)
        return batch

    def finish(self, batch: Turn, moved: int, *, timed_out: bool, now: float) -> None:
        """Account for a completed batch. This may set the outcome of any transfer in the queue.

        If the batch was incomplete and its transfer still has no outcome, `offer` the missing bytes again.

        Args:
            batch: The result of `start`.
            moved: The total size of the batch's blocks that succeeded.
            timed_out: The gateway may have stopped at its deadline.
            now: The current time.
        """
        transfer = batch.transfer
        self._in_flight.remove(batch)
        transfer.remaining -= moved
        self._measure(batch, moved, now)

        hung = timed_out and self._delivered == batch.delivered
        merely_slow = timed_out and transfer.remaining < batch.remaining
        if not transfer.remaining:
            self.end(transfer, Outcome.COMPLETE)
        elif hung or self._lag > self._grace:
            for other in list(self.transfers):  # Abort all transfers, or each would wait for its own timeout.
                self.end(other, Outcome.STALLED)
        elif moved < batch.size and not merely_slow:
            self.end(transfer, Outcome.FAILED)
        for other in [other for other in self.transfers if now > other.start_deadline]:
            self._shed_if_late(other, now)

    def _count_turn(self, transfer: Transfer, size: int) -> None:
        """Update the two balances that give an older transfer its share. Each is a debt while it is positive.

        `_overtaken_bytes` gives half of the bytes to the oldest of the most urgent transfers, and
        `_outranked_bytes` applies `PRIORITY_RATIO`. Only one batch counts as paid in advance.
        """
        ready = [other for other in self.transfers if other.offered or other.unstaged]
        if transfer is ready[0]:
            self._outranked_bytes = max(self._outranked_bytes, 0) - size * PRIORITY_RATIO
        elif transfer.priority < ready[0].priority:
            self._outranked_bytes += size
        oldest = _most_urgent(ready)[0]
        if transfer is oldest:
            self._overtaken_bytes = max(self._overtaken_bytes, 0) - size
        elif transfer.priority == oldest.priority:
            self._overtaken_bytes += size

    def _is_yielding(self) -> bool:
        return bool(self._yields_to and self._yields_to.transfers)

    def _batch_size(self) -> int:
        if not self._has_window:
            return _MAX_BATCH_BYTES if len(self._in_flight) < _MAX_BATCHES else 0
        if self._estimator.needs_latency or self._is_yielding():
            return 0 if self._in_flight else MIN_WINDOW // _BATCHES_PER_WINDOW
        window = self._estimator.window
        size = min(window // _BATCHES_PER_WINDOW, _MAX_BATCH_BYTES)
        fits_window = sum(batch.size for batch in self._in_flight) + size // 2 <= window
        # Always allow two batches, so that I/O overlaps even if a single block exceeds the window.
        limit = _MAX_BATCHES if fits_window else 2
        return size if len(self._in_flight) < limit else 0

    def _measure(self, batch: Turn, moved: int, now: float) -> None:
        allowed = batch.transfer.trickle_seconds * moved / batch.transfer.size
        # Cap the elapsed time. A batch times out within `_grace`, so a longer gap means that this process was
        # suspended, which must not count against the card.
        elapsed = min(now - self._delivered_at, self._grace)
        self._lag = 0 if self._is_yielding() else max(0, self._lag + elapsed - allowed)
        self._delivered += moved
        self._delivered_at = now
        in_flight = sum(other.size for other in self._in_flight)
        backlogged = sum(transfer.remaining for transfer in self.transfers) > in_flight
        if batch.measures_latency:
            self._estimator.record_latency(now - batch.delivered_at, now)
        elif now > batch.delivered_at:
            delivered = self._delivered - batch.delivered
            self._estimator.record(delivered, now - batch.delivered_at, backlogged=backlogged, now=now)

    def _shed_if_late(self, transfer: Transfer, now: float) -> None:
        is_waiting = not transfer.started or self._is_yielding()
        if is_waiting and now > transfer.start_deadline:
            self.end(transfer, Outcome.SHED)
