"""The state of one of SGLang's prefetches on one rank, from its lookup until its request is admitted.

    FOUND ---> LOADING ---> ENDED        SKIPPED

SGLang can give up some or all of the hit in any state. There is no I/O and no clock here. Lengths are in
tokens.
"""

from __future__ import annotations

import enum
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
"""SGLang's reason for whatever a load did not deliver. It is replaced by the cause."""

# Another request has brought these pages to SGLang's own caches meanwhile.
_NO_MISS = ("already_cached", "device_covered")


class State(enum.Enum):
    """The states of a `Prefetch`."""

    SKIPPED = enum.auto()  # SGLang's rate limit prevented the lookup.
    FOUND = enum.auto()  # SGLang has not yet allocated host pages for the hit.
    LOADING = enum.auto()
    ENDED = enum.auto()  # This rank loads no more.


class Miss(NamedTuple):
    """Tokens that the engine computes after all. There may be none."""

    tokens: int
    reason: str

    @property
    def load_miss(self) -> LoadMiss | None:
        """The reason in the gateway's terms, or None if there was no lookup."""
        if self.reason == RATE_LIMIT:
            return None
        if self.reason in (DECLINED, DEADLINE, "below_threshold"):
            return LoadMiss.DECLINED
        return LoadMiss.FAILED if self.reason == FAILED else LoadMiss.UNUSABLE


class Stop(NamedTuple):
    """A rank has ended its load after this many usable tokens, so more are of no use on any rank."""

    tokens: int
    reason: str


class Prefetch:
    """One hit. Only these methods change it, and they report each token as a miss at most once.

    Args:
        tokens: The length of the hit, or of the lookup that was skipped.
        card: The id of the hit's card.
        state: FOUND or SKIPPED.

    Attributes:
        load: Set from LOADING on, unless there was nothing to load.
        stop: The earliest point at which a rank is known to have stopped.
        miss_reason: The reason of its first miss, if it had one.
    """

    def __init__(self, tokens: int, card: int = 0, state: State = State.FOUND) -> None:
        self.state = state
        self.card = card
        self.load: PlannedLoad | None = None
        self.stop: Stop | None = None
        self.miss_reason: str | None = None
        self._unsettled = tokens

    @property
    def is_settled(self) -> bool:
        """True if nothing is left that could become a miss."""
        return not self._unsettled

    @property
    def expected_tokens(self) -> int:
        """The tokens that the request is not expected to compute."""
        if self.state is State.SKIPPED:
            return 0
        return min(self._unsettled, self.stop.tokens) if self.stop else self._unsettled

    @property
    def has_reached_stop(self) -> bool:
        """True if this rank should load no more, because it has as much as a rank that has stopped."""
        return bool(self.load and self.stop and self.load.usable_tokens >= self.stop.tokens)

    def start(self, load: PlannedLoad, agreed_tokens: int) -> Miss:
        """Begin to load.

        Args:
            load: The load.
            agreed_tokens: The part of the hit that all ranks have found and have room for.

        Returns:
            The rest of this rank's hit, unless SGLang has given it up already.
        """
        self.state = State.LOADING
        self.load = load
        return self.give_up(self._unsettled - agreed_tokens, OTHER_RANK)

    def limit(self, stop: Stop) -> None:
        """Note where some rank has stopped."""
        if self.stop is None or stop.tokens < self.stop.tokens:
            self.stop = stop

    def end(self, reason: str | None = None) -> None:
        """Load no more. A `reason` means that this rank stops short. Does nothing unless it is LOADING."""
        if self.state is State.LOADING and self.load:
            self.state = State.ENDED
            if reason:
                self.limit(Stop(self.load.usable_tokens, reason))

    def give_up(self, tokens: int, reason: str) -> Miss:
        """Note that SGLang will not use this many more tokens of the hit, and return the miss."""
        tokens = max(0, min(tokens, self._unsettled))
        self._unsettled -= tokens
        if reason == SHORT_LOAD:
            reason = self.stop.reason if self.stop else FAILED
        miss = Miss(0 if reason in _NO_MISS else tokens, reason)
        if miss.tokens and self.miss_reason is None:
            self.miss_reason = reason
        return miss

    def settle(self, used_tokens: int, reason: str | None) -> Miss:
        """Close the account.

        Args:
            used_tokens: The part of the hit that the request uses.
            reason: The reason why it does not use the rest, or None if that is no miss.
        """
        if self.state is State.SKIPPED:
            return self.give_up(self._unsettled, RATE_LIMIT)
        if reason is None:
            used_tokens = self._unsettled
        miss = self.give_up(self._unsettled - used_tokens, reason or FAILED)
        self._unsettled = 0
        return miss
