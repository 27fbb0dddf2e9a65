"""The record that holds the restore state of one unfinished request.

    with a hit:     SEARCHING -> QUEUED -> LOADING -> READY -> COMPUTING
    without a hit:  SEARCHING -> READY -> COMPUTING

`RestorePlanner` owns the records. The other classes of this package keep only queues of records, and their
own lookups and jobs in flight. Positions are in tokens.
"""

from __future__ import annotations

import enum
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

from akv_client.restore.rule import Verdict
from akv_client.transfer.rate import Rate
from akv_client.values import MEMORY_CARD, LoadMiss
from akv_client.vllm.chunks.lookup import Found

if TYPE_CHECKING:
    from vllm.v1.request import Request

    from akv_client.vllm.request_keys import RequestKeys

MIN_LOAD_TOKENS = 128
"""A load delays its request by at least one step, in which a GPU could compute this many tokens."""


class State(enum.Enum):
    """The stages of a request."""

    SEARCHING = enum.auto()  # Waiting for the result of the lookup.
    QUEUED = enum.auto()  # Has a hit, and is waiting for earlier loads from the card or for device blocks.
    LOADING = enum.auto()  # The workers are reading the hit from the card.
    READY = enum.auto()  # Waiting for vLLM to schedule the request.
    COMPUTING = enum.auto()  # Running prefill or decode on the GPU.


class Deferral(enum.Enum):
    """The reason for which akv defers a request. The values label the metric `deferred_seconds`.

    Each docstring names the cause of the wait, and `make docs` copies it to docs/reference/metrics.md.
    """

    KEYS = "keys"
    """A hash of the request's media, or a check of the weights after a new adapter, an update or a reset."""
    LOOKUP = "lookup"
    """The request's first lookup."""
    REFRESH = "refresh"
    """A lookup of the chunks that were stored while the request was queued."""
    CARD = "card"
    """The loads ahead of the request's hit on the card."""
    LOAD = "load"
    """The request's own load."""
    SHARED_LOAD = "shared_load"
    """Another request's load of the same prefix."""
    PREFILL_BLOCKS = "prefill_blocks"
    """The device blocks that the restored requests need for their prefill."""
    REPLY_BLOCKS = "reply_blocks"
    """The device blocks that the admitted requests need for their replies, up to their `max_tokens`."""
    OLDER_REQUEST = "older_request"
    """An older or restored request, which must run first."""
    QUEUE = "queue"
    """A deferred request further ahead in the queue, which must not be overtaken."""
    BACKLOG = "backlog"
    """A place at the front of the queue, because a step examines only the front."""

    @property
    def statistic(self) -> str:
        """The name under which `Stats` collects the seconds that requests have waited for this reason."""
        return f"deferred_seconds_{self.value}"


class CardHit(NamedTuple):
    """The part of a prompt that a request loads from one card, or from the memory tier.

    Attributes:
        size: The bytes that one worker reads, or that the workers who divide the load read together.
        span: The token positions to restore.
        is_divisible: True if vLLM can use the prefix that has already arrived when the load is cancelled.
        dependent_tokens: The tokens before `span` that are useless without this part, because the request
            has no checkpoint after them.
    """

    card: int
    size: int
    span: range
    is_divisible: bool
    dependent_tokens: int = 0

    @property
    def fallback(self) -> int:
        """The position at which the request can resume without this part."""
        return self.span.start - self.dependent_tokens


@dataclass
class Search:
    """One attempt to restore a request. Another begins if the request is preempted or its keys change.

    Attributes:
        is_identified: False until the request's keys are known.
        keys: The request's keys, or None if they are unknown or the request bypasses akv.
        found: The result of the latest lookup. A lookup that is absent, pending or failed counts as a miss.
        fresh_until: The time at which `found` becomes stale, or None if no lookup has started.
        is_offered: True once vLLM has tried to schedule the request.
        is_refused: True if the latest offer had a load, for which vLLM gave the request no blocks.
        on_device: The length of the hit in vLLM's prefix cache, as of the latest offer. Before the first
            offer, it is an estimate.
        loaded: The number of tokens in the request's load, or 0 if there is no load or it was stopped.
        requested: Like `loaded`, but kept if the load is stopped, because vLLM may use its first part.
        miss_reason: The reason to report if the request recomputes chunks that the lookup found.
        verdict: The decision to recompute the hit, or else the latest decision to load it.
        fallback: The position up to which the request may still load after `give_up`.
    """

    is_identified: bool = False
    keys: RequestKeys | None = None
    found: Found = field(default_factory=Found)
    fresh_until: float | None = None
    is_offered: bool = False
    is_refused: bool = False
    on_device: int = 0
    loaded: int = 0
    requested: int = 0
    miss_reason: LoadMiss = LoadMiss.UNUSABLE
    verdict: Verdict | None = None
    fallback: int = 0

    def hashes(self) -> list[bytes]:
        """Return the hashes of the request's chunks, or an empty list if the request has no keys."""
        return self.keys.hashes() if self.keys else []

    def give_up(self, parts: Sequence[CardHit], reason: LoadMiss) -> None:
        """Give up loading a hit. The request may still load the nearer `parts`, without the last."""
        self.miss_reason = reason
        self.fallback = parts[-1].fallback if len(parts) > 1 else 0

    @property
    def card(self) -> int:
        """The card that has the end of the hit, or `MEMORY_CARD` if the memory tier has all of the hit."""
        is_in_memory = self.found.memory_hit(self.on_device) >= self.found.hit
        return MEMORY_CARD if is_in_memory else self.found.card

    @property
    def has_given_up(self) -> bool:
        return self.miss_reason is not LoadMiss.UNUSABLE

    @property
    def has_failed(self) -> bool:
        return self.miss_reason is LoadMiss.FAILED


@dataclass(eq=False)
class Record:
    """A request and its restore state.

    Attributes:
        is_forced: True if the hit is loaded even when recomputing would be faster. This applies to
            verification requests, and with the option `always_load`.
        max_load_tokens: The client's limit on the length of a load.
        min_load_tokens: A shorter hit is computed, unless `is_forced`.
        priority: The request's priority if vLLM schedules by priority, and otherwise 0. Lower is earlier.
        tenant: The tenant that the request had when it arrived, if any.
        deferral: The reason why akv deferred the request at its latest offer, if it did.
        prefill: The positions that are neither computed nor expected from a cache.
        parts: The parts of the hit that have not been loaded, in the order of reading: from the memory tier,
            an own card and a peer. Empty unless the request is QUEUED or LOADING.
        remaining: The bytes of the first of `parts` that have not been loaded yet.
        accepted: By card, the throughput at the last decision to load from that card.
        held_since: The time at which the request's prefill was first delayed for an older request.
        is_restoring: True if vLLM has given the request blocks for a hit, and has not run the request since.
        is_abandoned: True if the request's load was stopped, and the request has not run since.
        needs_fallback: True if vLLM must be told to allow another load, for the hit's nearer parts.
    """

    request: Request
    is_forced: bool = False
    max_load_tokens: int = sys.maxsize
    min_load_tokens: int = MIN_LOAD_TOKENS
    priority: int = 0
    tenant: str | None = None
    state: State = State.SEARCHING
    deferral: Deferral | None = None
    search: Search = field(default_factory=Search)
    prefill: range = range(0)
    parts: tuple[CardHit, ...] = ()
    remaining: int = 0
    accepted: dict[int, Rate] = field(default_factory=dict)
    held_since: float | None = None
    is_restoring: bool = False
    is_abandoned: bool = False
    needs_fallback: bool = False

    @property
    def is_running(self) -> bool:
        return bool(self.request.status.name == "RUNNING")

    @property
    def is_waiting(self) -> bool:
        """True if the request neither runs, nor waits for a load or for further input."""
        other_states = ("RUNNING", "WAITING_FOR_REMOTE_KVS", "WAITING_FOR_STREAMING_REQ")
        return self.request.status.name not in other_states

    @property
    def holds_blocks(self) -> bool:
        """True if the request is running, or waits with blocks, as it does during and after a load."""
        return bool(self.request.num_computed_tokens) or self.is_running

    @property
    def has_later_parts(self) -> bool:
        """True if a part of the hit is read only after the current part has arrived."""
        return len(self.parts) > 1

    def remaining_on(self, card: int) -> int:
        """Return the bytes that the request has yet to load from a card."""
        if self.parts[0].card == card:
            return self.remaining
        return sum(part.size for part in self.parts if part.card == card)

    def at_stake(self, part: CardHit) -> range:
        """Return the additional positions that the request would compute if `part` were cancelled now."""
        arrived = len(part.span) * (part.size - self.remaining_on(part.card)) // part.size
        usable = arrived if part.is_divisible else 0
        return range(part.fallback + usable, self.parts[-1].span.stop)

    def resume_at(self, position: int) -> None:
        """Start the prefill at `position`, but always include the last token, which vLLM must compute."""
        self.prefill = range(min(position, self.prefill.stop - 1), self.prefill.stop)
