"""Decides, for each waiting request that vLLM tries to schedule, what the request loads or why it waits."""

from __future__ import annotations

import time
from collections import Counter
from dataclasses import dataclass, field

from akv_client.values import LoadMiss
from akv_client.vllm.chunks.geometry import round_down
from akv_client.vllm.restore.loads import HITS_PER_STEP, Loads
from akv_client.vllm.restore.lookups import Lookups
from akv_client.vllm.restore.occupancy import Occupancy
from akv_client.vllm.restore.planner import RestorePlanner
from akv_client.vllm.restore.record import CardHit, Deferral, Record

# Once loads occupy this fraction of the device's blocks, another hit gets blocks only when its card is almost
# ready to read it.
_LOADING_FRACTION = 1 / 8


@dataclass
class _Step:
    """One call of vLLM's `schedule`.

    Attributes:
        reached: The requests whose lookups or offers this step has examined.
        hits: The number of hits that this step has examined, by card.
        latest_offer: The last request that vLLM has offered, and whether that request may load.
        abandoned: The requests with `Record.is_abandoned`, once they are needed.
        holds_prefill: A long prefill has been deferred.
        holds_backlog: The requests behind the front of the queue are deferred without a lookup.
        holds_queue: All further requests are deferred, so that a deferred request keeps its turn.
        lacks_blocks: A request has been deferred because too few blocks are free.
    """

    reached: set[Record] = field(default_factory=set)
    hits: Counter[int] = field(default_factory=Counter)
    latest_offer: tuple[Record, bool] | None = None
    abandoned: set[Record] | None = None
    holds_prefill: bool = False
    holds_backlog: bool = False
    holds_queue: bool = False
    lacks_blocks: bool = False


class Offers:
    """Answers vLLM's offers of waiting requests. Use only on the scheduler's thread.

    A step waits briefly for lookups, and never for a load.

    Args:
        planner: The owner of the requests' records.
        lookups: The lookups of the waiting requests.
        loads: The loads in flight.
        occupancy: The requests that hold device blocks.
        step_tokens: The most tokens that one step computes.
    """

    def __init__(
        self, planner: RestorePlanner, lookups: Lookups, loads: Loads, occupancy: Occupancy, step_tokens: int
    ) -> None:
        self._planner = planner
        self._lookups = lookups
        self._loads = loads
        self._occupancy = occupancy
        self._device = occupancy.device
        self._step_tokens = step_tokens
        self._step = _Step()

    @property
    def lacks_blocks(self) -> bool:
        """True if this step has deferred a request because too few blocks are free."""
        return self._step.lacks_blocks

    def check_turn(self, record: Record, on_device: int) -> Deferral | None:
        """Return the reason to defer a request without `decide`, because of the requests ahead of it.

        vLLM may traverse its whole queue in every step, so this check must be cheap.
        """
        step = self._step
        if step.holds_queue:
            return Deferral.QUEUE
        if not step.holds_backlog:
            return None
        search = record.search
        has_hit = search.found.hit > on_device and not search.has_given_up
        is_beyond_limit = has_hit and step.hits[search.card] >= HITS_PER_STEP
        return Deferral.BACKLOG if is_beyond_limit or self._lookups.is_in_backlog(record) else None

    def decide(self, record: Record, on_device: int, *, may_load: bool) -> int | Deferral:
        """Decide how many tokens a request loads from the cards.

        Args:
            record: A request whose keys are known.
            on_device: The number of tokens that vLLM found in its own prefix cache.
            may_load: False if the engine's role or the request rules out a load.

        Returns:
            The number of tokens to load after `on_device`, or the reason to defer the request.
        """
        self._settle_latest_offer()
        record.search.on_device = on_device
        record.search.loaded = 0
        record.search.requested = 0
        result = self._examine(record, may_load)
        self._step.latest_offer = (record, isinstance(result, int) and result > 0)
        return result

    def end_step(self) -> None:
        """Record which requests vLLM has admitted, and begin the next step."""
        self._settle_latest_offer()
        self._occupancy.end_step()
        self._step = _Step()

    def _settle_latest_offer(self) -> None:
        """Record whether vLLM admitted the last request. vLLM reports some allocations only steps later."""
        if offer := self._step.latest_offer:
            record, is_restore = offer
            if record.holds_blocks:
                self._lookups.remove(record)
                self._occupancy.add(record, is_restore=is_restore)

    def _examine(self, record: Record, may_load: bool) -> int | Deferral:
        step = self._step
        search = record.search
        if not self._lookups.await_first(record):
            step.reached.add(record)
            step.holds_backlog = True
            return Deferral.LOOKUP
        result = self._choose_tokens(record, may_load)
        # vLLM stops at a request that does not fit, whereas a deferral makes it traverse the whole queue.
        if isinstance(result, Deferral) or self._occupancy.is_too_large(record):
            return result
        if not self._occupancy.has_room(record, is_restore=result > 0):
            step.lacks_blocks = True
            step.holds_queue = True
            return Deferral.REPLY_BLOCKS
        found = search.found
        if may_load and not search.has_given_up and not self._lookups.await_fresh(record):
            step.holds_queue = True
            return Deferral.REFRESH
        return result if search.found == found else self._examine(record, may_load)

    def _choose_tokens(self, record: Record, may_load: bool) -> int | Deferral:
        step = self._step
        search = record.search
        span = self._loadable_span(record) if may_load else range(0)
        if span and step.hits[search.card] >= HITS_PER_STEP:
            step.holds_backlog = True
            return Deferral.BACKLOG
        step.reached.add(record)
        while span:
            step.hits[search.card] += 1
            if self._loads.is_being_loaded(record, span):
                return Deferral.SHARED_LOAD
            parts = self._loads.describe_hit(search.found, span)
            if self._queue_and_accept(record, parts):
                return self._check_blocks(record) or len(span)
            search.give_up(parts, LoadMiss.DECLINED)
            span = self._loadable_span(record)
        self._planner.make_ready(record, search.on_device)
        return self._hold_prefill(record) or 0

    def _loadable_span(self, record: Record) -> range:
        search = record.search
        geometry = self._device.geometry
        end = search.fallback if search.has_given_up else search.found.hit
        limit = search.on_device + record.max_load_tokens
        if end > limit:
            end = 0 if geometry.needs_checkpoints else round_down(limit, geometry.chunk_tokens)
        return range(search.on_device, end)

    def _queue_and_accept(self, record: Record, parts: list[CardHit]) -> bool:
        """Queue a hit in the planner, and return False if the rule declines any of its parts."""
        self._planner.queue(record, *parts)
        verdicts = (self._planner.evaluate(record, time.monotonic(), part) for part in parts)
        return all(verdict is None or verdict.loads for verdict in verdicts)

    def _check_blocks(self, record: Record) -> Deferral | None:
        """Return the reason why an accepted hit may not take its device blocks yet."""
        # A load should not occupy scarce blocks while it is queued behind other loads. The request waits only
        # if loads already occupy many blocks, because a deferred request cannot use vLLM's CPU tier either.
        are_scarce = self._loads.blocks >= self._device.blocks * _LOADING_FRACTION
        if are_scarce and not self._planner.is_due(record):
            return Deferral.CARD
        lengths = [other.request.num_tokens for other in self._unreserved() - {record}]
        return None if self._device.admits(record.request.num_tokens, lengths) else Deferral.PREFILL_BLOCKS

    def _unreserved(self) -> set[Record]:
        """Return the waiting requests whose need for blocks akv must take into account."""
        # Count the requests whose loads were stopped, because vLLM still reserves blocks for them. Otherwise
        # a load that is ahead of such a request in vLLM's queue could wait for those blocks forever.
        if self._step.abandoned is None:
            records = self._planner.records.values()
            self._step.abandoned = {record for record in records if record.is_abandoned}
        if self._device.geometry.needs_checkpoints:  # vLLM's own reservations cover only full attention.
            return self._step.abandoned.union(self._occupancy.waiting())
        return self._step.abandoned

    def _hold_prefill(self, record: Record) -> Deferral | None:
        """Defer a prefill of several steps if an older request is almost ready to run."""
        step = self._step
        if len(record.prefill) <= self._step_tokens:
            return None
        now = time.monotonic()
        if not self._planner.hold_prefill(record, step.reached, now, is_behind_held=step.holds_prefill):
            return None
        step.holds_prefill = True
        step.holds_backlog = True
        return Deferral.OLDER_REQUEST
