"""The state of one of SGLang's prefetches on one rank, from its lookup until its request is admitted.

    FOUND ---> LOADING ---> ENDED        SKIPPED

SGLang can abandon some or all of the hit in any state. This module does no I/O and reads no clock. Lengths
are in tokens.
"""

from __future__ import annotations

import enum
from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from akv_client.sglang.restore.load_planner import PlannedLoad
from akv_client.values import LoadMiss

# Reasons for a miss. SGLang adds its own, such as "below_threshold" and "host_capacity".
ABORTED = "aborted"
DEADLINE = "deadline"
DECLINED = "declined"
FAILED = "failed"
OTHER_RANK = "other_rank"
RATE_LIMIT = "rate_limit"
SHORT_LOAD = "storage_transfer"
"""SGLang's generic reason for tokens that a load did not deliver. `Prefetch` substitutes the actual cause."""

# These reasons are not misses: another request has meanwhile put the pages into SGLang's own caches.
_NO_MISS = ("already_cached", "device_covered")


class State(enum.Enum):
    """The states of a `Prefetch`."""

    SKIPPED = enum.auto()  # SGLang's rate limit prevented the lookup.
    FOUND = enum.auto()  # SGLang has not yet allocated host pages for the hit.
    LOADING = enum.auto()
    ENDED = enum.auto()  # This rank's load has completed or was aborted.


class Miss(NamedTuple):
    """A number of tokens, possibly 0, that the engine computes instead of loading, and the reason."""

    tokens: int
    reason: str
    tenant: str | None = None

    @property
    def load_miss(self) -> LoadMiss | None:
        """The reason in the gateway's terms, or None if there was no lookup."""
        if self.reason == RATE_LIMIT:
            return None
        if self.reason in (DECLINED, DEADLINE, "below_threshold"):
            return LoadMiss.DECLINED
        return LoadMiss.FAILED if self.reason == FAILED else LoadMiss.UNUSABLE


class Stop(NamedTuple):
    """The number of usable tokens at which a rank aborted its load. No rank can use any later tokens."""

    tokens: int
    reason: str


class LocalPrefix(NamedTuple):
    """The memory tier or the server's own card, and the pages that need no source that is farther away."""

    card: int
    pages: frozenset[str]


class Prefetch:
    """The state of one hit. Only its own methods modify it, and each token becomes a miss at most once.

    Args:
        tokens: The length of the hit, or of the lookup that was skipped.
        card: The id of the card that has the end of the hit.
        state: FOUND or SKIPPED.
        local_prefixes: The starts of the hit that are nearer than `card`, the nearest and shortest first.
        tenant: The request's tenant, if it has one.

    Attributes:
        load: Set from LOADING on, unless there was nothing to load.
        stop: The earliest token position at which a rank is known to have aborted the load, or None.
        miss_reason: The reason for the first miss, or None if there was no miss.
    """

    def __init__(
        self,
        tokens: int,
        card: int = 0,
        state: State = State.FOUND,
        local_prefixes: Sequence[LocalPrefix] = (),
        tenant: str | None = None,
    ) -> None:
        self.state = state
        self.card = card
        self.tenant = tenant
        self.local_prefixes = local_prefixes
        self.load: PlannedLoad | None = None
        self.stop: Stop | None = None
        self.miss_reason: str | None = None
        self._unsettled = tokens

    @property
    def is_settled(self) -> bool:
        """True if every token of the hit has been accounted for as used or abandoned."""
        return not self._unsettled

    @property
    def expected_tokens(self) -> int:
        """The number of tokens that the request is still expected to get from this hit."""
        if self.state is State.SKIPPED:
            return 0
        return min(self._unsettled, self.stop.tokens) if self.stop else self._unsettled

    @property
    def has_reached_stop(self) -> bool:
        """True if this rank has loaded up to `stop`, so that further tokens would be unusable."""
        return bool(self.load and self.stop and self.load.usable_tokens >= self.stop.tokens)

    @property
    def fallback_pages(self) -> frozenset[str]:
        """The pages to load again after a failure: the longest local prefix that arrived, or the nearest."""
        arrived = (
            {transfer.card for transfer in self.load.transfers if not transfer.remaining} if self.load else ()
        )
        prefixes = [*self.local_prefixes[:1], *(each for each in self.local_prefixes if each.card in arrived)]
        return prefixes[-1].pages if prefixes else frozenset()

    def card_of(self, page: str) -> int:
        """Return the card from which a page of the hit is read."""
        return next((prefix.card for prefix in self.local_prefixes if page in prefix.pages), self.card)

    def count_pages(self, pages: Sequence[str]) -> dict[int, int]:
        """Return the number of `pages` that are read from each card, in the order of reading."""
        return Counter(map(self.card_of, pages))

    def start(self, load: PlannedLoad, agreed_tokens: int) -> Miss:
        """Enter the LOADING state.

        Args:
            load: The load.
            agreed_tokens: The number of the hit's tokens that all ranks have found and have capacity for.

        Returns:
            A miss for this rank's tokens beyond `agreed_tokens`, unless SGLang has already abandoned them.
        """
        self.state = State.LOADING
        self.load = load
        return self.abandon(self._unsettled - agreed_tokens, OTHER_RANK)

    def limit(self, stop: Stop) -> None:
        """Record that a rank aborted the load at `stop`, unless an earlier position is already recorded."""
        if self.stop is None or stop.tokens < self.stop.tokens:
            self.stop = stop

    def end(self, reason: str | None = None) -> None:
        """Change from LOADING to ENDED, and do nothing in other states. Pass `reason` for an early stop."""
        if self.state is State.LOADING and self.load:
            self.state = State.ENDED
            if reason:
                self.limit(Stop(self.load.usable_tokens, reason))

    def abandon(self, tokens: int, reason: str) -> Miss:
        """Record that SGLang will not use another `tokens` tokens of the hit, and return the miss."""
        tokens = max(0, min(tokens, self._unsettled))
        self._unsettled -= tokens
        if reason == SHORT_LOAD:
            reason = self.stop.reason if self.stop else FAILED
        miss = Miss(0 if reason in _NO_MISS else tokens, reason, self.tenant)
        if miss.tokens and self.miss_reason is None:
            self.miss_reason = reason
        return miss

    def settle(self, used_tokens: int, reason: str | None) -> Miss:
        """Account for all remaining tokens of the hit, and return the unused tokens as a miss.

        Args:
            used_tokens: The number of the hit's tokens that the request uses.
            reason: The reason why the other tokens are unused, or None to not count them as a miss.
        """
        if self.state is State.SKIPPED:
            return self.abandon(self._unsettled, RATE_LIMIT)
        if reason is None:
            used_tokens = self._unsettled
        miss = self.abandon(self._unsettled - used_tokens, reason or FAILED)
        self._unsettled = 0
        return miss
