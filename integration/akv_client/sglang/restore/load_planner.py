"""Decides which of SGLang's loads to abort in favour of recomputing. See `akv_client.restore.rule`.

SGLang starts a load without consulting the backend, so the rule is applied to loads that have started. This
module does no I/O and reads no clock. Times are in seconds.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass

from akv_client.restore.prefill_cost import PrefillCost
from akv_client.restore.rule import EngineLoad, Verdict, needs_decision
from akv_client.transfer.card_queue import Transfer, being_served, bytes_until_done
from akv_client.transfer.rate import Rate

# A decision scans the loads ahead of it, so a burst of hits on one card is decided in several calls.
_MAX_DECISIONS = 100


@dataclass(frozen=True, eq=False)
class PlannedLoad:
    """The load of one hit.

    Attributes:
        transfer: The transfer of the hit's bytes after those of `nearer`. The bytes arrive in prompt order.
        span: The positions of the hit's tokens in the prompt.
        is_divisible: False if the engine can use only the whole hit, as with a window or a recurrent state.
        may_decline: False if the hit must be loaded even if recomputing would be faster.
        nearer: The transfers of the hit's first pages, from the memory tier and the server's own card.
    """

    transfer: Transfer
    span: range
    is_divisible: bool
    may_decline: bool = True
    nearer: tuple[Transfer, ...] = ()

    @property
    def transfers(self) -> list[Transfer]:
        return [*self.nearer, self.transfer]

    @property
    def current(self) -> Transfer:
        """The transfer that is being read."""
        return next((transfer for transfer in self.nearer if transfer.remaining), self.transfer)

    @property
    def remaining(self) -> int:
        """The bytes of `current` that have not arrived."""
        return self.current.remaining

    @property
    def usable_tokens(self) -> int:
        """The number of loaded tokens that the engine could use if the load stopped now."""
        if not self.remaining:
            return len(self.span)
        arrived = sum(transfer.size - transfer.remaining for transfer in self.transfers)
        return self._tokens_in(arrived) if self.is_divisible else 0

    @property
    def at_stake(self) -> range:
        """The positions that the engine would compute if the load stopped now. See `Turns.fall_back`."""
        completed = sum(transfer.size for transfer in self.transfers if not transfer.remaining)
        return self.span[max(self.usable_tokens, self._tokens_in(completed)) :]

    def _tokens_in(self, size: int) -> int:
        return len(self.span) * size // max(1, sum(transfer.size for transfer in self.transfers))


class LoadPlanner:
    """Each card's unfinished loads, oldest first. Not thread-safe.

    Args:
        cost: The engine's cost of prefill.
    """

    def __init__(self, cost: PrefillCost) -> None:
        self._cost = cost
        # Maps each load to its card's rate at the last decision to load, or to None before any decision.
        self._cards: dict[int, dict[PlannedLoad, Rate | None]] = defaultdict(dict)

    def add(self, load: PlannedLoad) -> None:
        """Append a load to the queue of its current card, unless that queue already has the load."""
        queue = self._cards[load.current.card]
        if load not in queue:
            self.remove(load)
            queue[load] = None

    def remove(self, load: PlannedLoad) -> None:
        """Remove a load from its card's queue, if it is queued."""
        for transfer in load.transfers:
            self._cards[transfer.card].pop(load, None)

    def being_served(self) -> set[PlannedLoad]:
        """Return the loads that may send their next batch now. See `card_queue.being_served`."""
        return {load for queue in self._cards.values() if queue for load in being_served(list(queue))}

    def decline(
        self, rates: Mapping[int, Rate], engine_load: Callable[[PlannedLoad], EngineLoad], now: float
    ) -> Iterator[PlannedLoad]:
        """Evaluate the loads that need a decision, and remove and yield those that should be recomputed.

        Args:
            rates: The cards' latest rates, by id.
            engine_load: Returns the engine's workload, excluding the given load. It is called after the loads
                declined so far have been yielded, so the workload can include their recomputation.
            now: The current time, on the same clock as `Rate.measured_at`.
        """
        for card, rate in rates.items():
            queue = self._cards[card]
            ahead: list[int] = []
            decisions = 0
            for load, accepted in list(queue.items()):
                if decisions == _MAX_DECISIONS:
                    break
                is_open = load.may_decline and load.current.outcome is None
                if is_open and needs_decision(rate, accepted, now):
                    decisions += 1
                    total_bytes = bytes_until_done(load.remaining, ahead)
                    recompute = self._cost.seconds(load.at_stake)
                    if not Verdict(rate, load.remaining, total_bytes, recompute, engine_load(load)).loads:
                        del queue[load]
                        yield load
                        continue
                    queue[load] = rate
                ahead.append(load.remaining)
