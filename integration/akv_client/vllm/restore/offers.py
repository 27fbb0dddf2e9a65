"""Decides, for each waiting request that vLLM tries to schedule, what the request loads or why it waits."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from akv_client.values import LoadMiss
from akv_client.vllm.chunks.geometry import round_down
from akv_client.vllm.restore.loads import HITS_PER_STEP, Loads
from akv_client.vllm.restore.lookups import Lookups
from akv_client.vllm.restore.occupancy import Occupancy
from akv_client.vllm.restore.planner import RestorePlanner
from akv_client.vllm.restore.record import CardHit, Deferral, Record

if TYPE_CHECKING:
    from vllm.v1.request import Request

# Once loads occupy this fraction of the device's blocks, another hit gets blocks only when its card is almost
# ready to read it.
_LOADING_FRACTION = 1 / 8


@dataclass
class _Step:
    """One call of vLLM's `schedule`.

    Attributes:
        offered: The requests that vLLM has offered.
        overtakers: The requests further back that this step might admit, once a request has been deferred.
        overtaker: The latest of `overtakers`.
        reached: The requests whose lookups or offers this step has examined.
        hits: The number of hits that this step has examined, by card.
        latest_offer: The last request that vLLM has offered, and whether that request may load.
        abandoned: The requests with `Record.is_abandoned`, once they are needed.
        holds_prefill: A long prefill has been deferred.
        holds_backlog: The requests behind the front of the queue are deferred without a lookup.
        holds_queue: All further requests are deferred, so that a deferred request keeps its turn.
        lacks_blocks: A request has been deferred because too few blocks are free.
    """

    offered: set[Record] = field(default_factory=set)
    overtakers: Iterator[Record] | None = None
    overtaker: Record | None = None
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
        estimate_device_hit: Returns the approximate length of a request's hit in vLLM's prefix cache.
    """

    def __init__(
        self,
        planner: RestorePlanner,
        lookups: Lookups,
        loads: Loads,
        occupancy: Occupancy,
        step_tokens: int,
        estimate_device_hit: Callable[[Request], int],
    ) -> None:
        self._planner = planner
        self._lookups = lookups
        self._loads = loads
        self._occupancy = occupancy
        self._device = occupancy.device
        self._step_tokens = step_tokens
        self._estimate_device_hit = estimate_device_hit
        self._step = _Step()

    @property
    def lacks_blocks(self) -> bool:
        """True if this step has deferred a request because too few blocks are free."""
        return self._step.lacks_blocks

    def check_turn(self, record: Record, on_device: int) -> Deferral | None:
        """Return the reason to defer a request without `decide`, because of the requests ahead of it."""
        step = self._step
        search = record.search
        search.on_device = on_device
        if step.holds_queue:
            return Deferral.QUEUE
        if not step.holds_backlog:
            return None
        is_beyond_limit = self._loadable_span(record) and step.hits[search.card] >= HITS_PER_STEP
        return Deferral.BACKLOG if is_beyond_limit or record in self._lookups.backlog else None

    def hold_queue(self) -> None:
        """Let no further request be admitted in this step."""
        self._step.holds_queue = True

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

    def record_offer(self, record: Record, deferral: Deferral | None) -> None:
        """Record that vLLM has offered a request, and why the request is deferred, if it is."""
        record.deferral = deferral
        record.search.is_offered = True
        self._step.offered.add(record)

    def may_be_overtaken(self, record: Record) -> bool:
        """Return True if this step might admit a request that is behind the deferred `record`.

        Otherwise vLLM should leave its queue, because every offer costs a search of the prefix cache.
        """
        step = self._step
        if step.holds_queue:
            return False
        if record in self._lookups.backlog:
            # Only a request that others may be waiting for is worth a walk through the backlog.
            return any(other.is_waiting for other in self._unreserved() - step.offered)
        step.overtakers = step.overtakers or self._find_overtakers()
        if step.overtaker is None or step.overtaker in step.offered:
            step.overtaker = next(step.overtakers, None)
        return step.overtaker is not None

    def defer_rest(self) -> Counter[Deferral]:
        """Hold the queue, and count the requests that vLLM has not offered, by the reason for their wait."""
        self.hold_queue()
        backlog = self._lookups.backlog
        reasons = Counter(record.deferral or Deferral.QUEUE for record in self._rest_of_front())
        reasons[Deferral.BACKLOG] += len(backlog) - sum(record in backlog for record in self._step.offered)
        return reasons

    def end_step(self) -> None:
        """Record which requests vLLM has admitted, and begin the next step."""
        self._settle_latest_offer()
        self._occupancy.end_step()
        self._step = _Step()

    def _settle_latest_offer(self) -> None:
        """Record whether vLLM admitted the last request. vLLM reports some allocations only steps later."""
        if offer := self._step.latest_offer:
            record, is_restore = offer
            search = record.search
            search.is_refused = is_restore and not record.holds_blocks
            if record.holds_blocks:
                self._lookups.remove(record)
                self._occupancy.add(record, is_restore=is_restore)
            elif search.is_refused and record.is_abandoned:
                # vLLM still reserves blocks for the request's stopped load, and counts them against this load
                # too, which may therefore never fit. A prefill may use the reserved blocks.
                search.give_up([], LoadMiss.FAILED if search.has_failed else LoadMiss.DECLINED)

    # Looking ahead in the queue, without vLLM's searches

    def _rest_of_front(self) -> list[Record]:
        """Return the waiting requests that are not in the backlog, and that this step has not offered."""
        backlog = self._lookups.backlog
        front = [record for record in self._planner.records.values() if record not in backlog]
        return [record for record in front if record.is_waiting and record not in self._step.offered]

    def _find_overtakers(self) -> Iterator[Record]:
        """Yield the unoffered requests that this step might admit, and record why the others wait."""
        step = self._step
        hits = step.hits.copy()
        awaits_lookups = False
        for record in self._rest_of_front():
            if record in step.offered:
                continue
            if deferral := self._predict(record, hits):
                record.deferral = deferral
                awaits_lookups |= deferral is Deferral.LOOKUP
            else:
                yield record
        # If a few long hits fill the front, the backlog may have misses with which to keep the GPU busy.
        if not step.holds_backlog and not awaits_lookups:
            self._lookups.extend_front(HITS_PER_STEP - max(hits.values(), default=0))

    def _predict(self, record: Record, hits: Counter[int]) -> Deferral | None:
        """Return the likely result of a request's offer, and count the request in `hits` if it has a hit."""
        if record.holds_blocks:  # vLLM resumes such a request without an offer.
            return None
        if self._lookups.is_pending(record):
            # In a short queue, the step waits briefly for the lookup of a new arrival.
            return None if self._lookups.may_wait and not self._lookups.backlog else Deferral.LOOKUP
        search = record.search
        if not search.is_offered:
            search.on_device = self._estimate_device_hit(record.request)
        span = self._loadable_span(record)
        if not span:
            is_held = record.deferral is Deferral.OLDER_REQUEST and self._step.holds_prefill
            return Deferral.OLDER_REQUEST if is_held else None
        hits[search.card] += 1
        if hits[search.card] > HITS_PER_STEP:
            return Deferral.BACKLOG
        if self._loads.is_being_loaded(record, span):
            return Deferral.SHARED_LOAD
        is_accepted = self._queue_and_accept(record, self._loads.describe_hit(search.found, span))
        return self._check_blocks(record) if is_accepted else None

    # Examining an offered request

    def _examine(self, record: Record, may_load: bool) -> int | Deferral:
        step = self._step
        search = record.search
        if not self._lookups.await_first(record):
            step.reached.add(record)
            step.holds_backlog = True
            return Deferral.LOOKUP
        result = self._choose_tokens(record, may_load)
        # A request that does not fit needs no refresh, because vLLM stops there.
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
        span = range(search.on_device, end)
        return span if record.is_forced or len(span) >= record.min_load_tokens else range(0)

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
        others = self._unreserved() - {record}
        # vLLM may reserve more blocks for a stopped load than `admits` assumes, and vLLM examines no request
        # behind a refused load. Defer this hit, so that the stopped load's request can run.
        if record.search.is_refused and not all(other.holds_blocks for other in others):
            return Deferral.PREFILL_BLOCKS
        lengths = [other.request.num_tokens for other in others]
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
