"""Decides whether a hit on the cards is loaded or recomputed.

There is no I/O and no clock here. Times are in seconds. See docs/design/overload.md.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, takewhile
from typing import NamedTuple

from akv_client.transfer.card_queue import OVERTAKE_RATIO, bytes_until_done
from akv_client.transfer.rate import FRESH_SECONDS, Rate

# Typical of a model on the GPUs that it needs. The first recompute replaces it with a measurement.
_ASSUMED_TOKENS_PER_SECOND = 15_000
# A smaller step shows the engine's overhead rather than its speed.
_MIN_MEASURED_TOKENS = 256
_MEASURED_STEPS = 32

# Loading frees the GPU, so a short wait is always accepted.
_SHORT_WAIT = 0.25
_SHORT_WAIT_UNMEASURED = 2.0
# Only a load can correct a card's rate, and trying one costs a few tenths of a second. That is done once for
# this many seconds of declined work, and after a few seconds if the card has been fast enough before.
_DECLINED_SECONDS_PER_TRY = 20.0
_CONGESTION_SECONDS = 3.0
_HISTORY_SECONDS = 300.0
# Restores start and stop between steps, so a card or the GPU needs enough work to outlast a long step.
_LEAD_SECONDS = 1.0


class PrefillRate:
    """The engine's speed: the median of its recent steps, weighted by their tokens."""

    def __init__(self) -> None:
        self.tokens_per_second: float = _ASSUMED_TOKENS_PER_SECOND
        self._steps: deque[tuple[float, int]] = deque(maxlen=_MEASURED_STEPS)

    @property
    def is_measured(self) -> bool:
        return bool(self._steps)

    def record(self, tokens: int, seconds: float) -> None:
        """Note a step that computed `tokens` of prompts in `seconds`. Steps of few tokens are ignored."""
        if tokens < _MIN_MEASURED_TOKENS or seconds <= 0:
            return
        self._steps.append((tokens / seconds, tokens))
        steps = sorted(self._steps)
        totals = list(accumulate(count for _, count in steps))
        median = next(index for index, total in enumerate(totals) if 2 * total >= totals[-1])
        self.tokens_per_second = steps[median][0]


@dataclass(eq=False)
class Restore:
    """The part of a request's hit that has to be read from a card.

    Attributes:
        size: The bytes that one process reads.
        tokens: The tokens of prefill that they save.
        end: The position in the prompt at which it ends, in tokens.
        host_chunks: The chunks that it takes in a pool.
        keeps_prefix: If it is declined halfway, the request can use what has arrived.
        is_forced: It is loaded even if recomputing would be faster, so that it can be timed.
        remaining: The bytes that have not arrived.
        blocked_seconds: The time for which it has waited for a pool in which nothing moved.
        deadline: The time at which recomputing would have finished, or None unless it is admitted.
        is_partial: It was not admitted, but loads what it can until the GPU is ready for its request.
    """

    card: int
    size: int
    tokens: int
    queued_at: float
    end: int = 0
    host_chunks: int = 0
    keeps_prefix: bool = False
    is_forced: bool = False
    remaining: int = field(init=False)
    started: bool = False
    declined: bool = False
    blocked_seconds: float = 0.0
    deadline: float | None = None
    is_partial: bool = False

    def __post_init__(self) -> None:
        self.remaining = self.size

    @property
    def tokens_at_stake(self) -> int:
        """The tokens that declining it now would add to the prefill."""
        return self.tokens * self.remaining // self.size if self.keeps_prefix else self.tokens


class HashedPrompt(NamedTuple):
    """A prompt's length, and one chained hash for every `hash_tokens` of it."""

    tokens: int
    hashes: Sequence[bytes]
    hash_tokens: int

    def tokens_beyond(self, other: HashedPrompt) -> int:
        """Return the number of tokens after the prefix that it shares with another prompt."""
        positions = range(min(len(self.hashes), len(other.hashes)))
        shared = bisect_left(positions, True, key=lambda at: self.hashes[at] != other.hashes[at])
        return max(0, self.tokens - shared * self.hash_tokens)


@dataclass
class _CardHistory:
    """A card's latest rate, its best recent one, and the prefill time that was declined due to the latest."""

    latest: Rate
    best: Rate
    declined_seconds: float = 0.0

    def update(self, rate: Rate) -> None:
        if rate.bytes_per_second != self.latest.bytes_per_second:
            self.declined_seconds = 0
        self.latest = rate
        is_better = rate.bytes_per_second >= self.best.bytes_per_second
        if is_better or rate.measured_at - self.best.measured_at > _HISTORY_SECONDS:
            self.best = rate

    def is_in_doubt(self, needed_rate: float, now: float) -> bool:
        """Return True if a restore that needs this many bytes per second should measure the card again."""
        age = now - self.latest.measured_at
        if self.declined_seconds > _DECLINED_SECONDS_PER_TRY:
            return age > FRESH_SECONDS
        return age > (_CONGESTION_SECONDS if self.best.bytes_per_second >= needed_rate else _HISTORY_SECONDS)


class RestorePlanner:
    """Admits a restore if it ends before a recompute would, and reconsiders only if it then falls behind.

    The caller keeps the attributes up to date. Requests are named by id.

    Attributes:
        restores: The unfinished restores, oldest first.
        prompts: The requests' prompts, oldest first. The engine computes a shared prefix only once.
        backlog: For each request, the prompt tokens that are neither computed nor known to be cached.
    """

    def __init__(self, *, always_load: bool) -> None:
        self._always_load = always_load
        self.restores: dict[str, Restore] = {}
        self.prompts: dict[str, HashedPrompt] = {}
        self.backlog: dict[str, int] = {}
        self._cards: dict[int, _CardHistory] = {}
        self.prefill = PrefillRate()

    def set_rates(self, rates: Mapping[int, Rate]) -> None:
        """Replace the read rates, by card id. A card that has none counts as fast."""
        self._cards = {
            card: self._cards.get(card) or _CardHistory(rate, rate) for card, rate in rates.items()
        }
        for card, rate in rates.items():
            self._cards[card].update(rate)

    def is_worth_loading(self, request: str, now: float) -> bool:
        """Decide if a restore goes on. Call it in every step, for the oldest request first.

        It updates the restore's `deadline` and `is_partial`.

        Args:
            request: A key of both `restores` and `prompts`.
            now: The time, on the clock of the rates' `measured_at`.

        Returns:
            False if the caller should `decline` it.
        """
        restore = self.restores[request]
        if self._always_load or restore.is_forced:
            return True
        if not (restore.card in self._cards or restore.blocked_seconds):
            return True
        wait = self._transfer_seconds(restore) + restore.blocked_seconds
        short_wait = _SHORT_WAIT if self.prefill.is_measured else _SHORT_WAIT_UNMEASURED
        is_on_schedule = restore.deadline is not None and now + wait <= restore.deadline
        if wait <= short_wait or is_on_schedule:
            return True
        if restore.is_partial:
            own_seconds = restore.tokens_at_stake / self.prefill.tokens_per_second
            return wait <= own_seconds or self._has_prefill_ahead(request)
        return self._decide(request, wait, max(short_wait, self._recompute_seconds(request)), now)

    def _decide(self, request: str, wait: float, limit: float, now: float) -> bool:
        restore = self.restores[request]
        card = self._cards.get(restore.card)
        if card is None or card.is_in_doubt(self._bytes_until_done(restore) / limit, now):
            return restore.blocked_seconds <= limit
        if wait > limit:
            limit += self._delay_of_others(restore)
        if wait <= limit:
            restore.deadline = now + limit
            return True
        restore.deadline = None
        if not self.prefill.is_measured:  # The prefill ahead is about to show the real rate.
            return self._has_prefill_ahead(request)
        restore.is_partial = restore.keeps_prefix
        return restore.is_partial and self._has_prefill_ahead(request)

    def decline(self, request: str) -> None:
        """Count the request's restore as prefill. A started one stays in `restores` until it has ended."""
        restore = self.restores[request]
        restore.declined = True
        self.backlog[request] = self.backlog.get(request, 0) + restore.tokens_at_stake
        if card := self._cards.get(restore.card):
            card.declined_seconds += restore.tokens_at_stake / self.prefill.tokens_per_second
        if not restore.started:
            del self.restores[request]

    def is_due(self, restore: Restore) -> bool:
        """Return True if the restore's turn on its card is near. Before that, it should hold no memory."""
        started = (other.remaining for other in self._on_card(restore.card) if other.started)
        ahead = sum(remaining for remaining in started if remaining < restore.size * OVERTAKE_RATIO)
        return ahead <= self._likely_rate(restore) * _LEAD_SECONDS

    def ends_soon(self, restore: Restore) -> bool:
        """Return True if only a short wait is left."""
        return restore.started and self._bytes_until_done(restore) <= self._likely_rate(restore) * _SHORT_WAIT

    def _on_card(self, card: int) -> list[Restore]:
        return [
            restore for restore in self.restores.values() if restore.card == card and not restore.declined
        ]

    def _likely_rate(self, restore: Restore) -> float:
        card = self._cards.get(restore.card)
        if card:
            return card.latest.bytes_per_second
        return _ASSUMED_TOKENS_PER_SECOND * restore.size / restore.tokens

    def _bytes_until_done(self, restore: Restore) -> int:
        if restore.declined:
            return 0
        queue = self._on_card(restore.card)
        older = queue[: queue.index(restore)]
        ahead = [other.remaining for other in older if other.started or not restore.started]
        return bytes_until_done(restore.remaining, ahead)

    def _transfer_seconds(self, restore: Restore) -> float:
        card = self._cards.get(restore.card)
        return self._bytes_until_done(restore) / card.latest.bytes_per_second if card else 0

    def _recompute_seconds(self, request: str) -> float:
        """Estimate when the GPU would be free again. It has other work while this request loads."""
        total = self.restores[request].tokens_at_stake
        own = self.prompts[request]
        previous = own  # Requests that share a long prefix tend to arrive together.
        for name, prompt in self.prompts.items():
            tokens = self.backlog.get(name, 0)
            other = self.restores.get(name)
            if other and other.deadline is None and not other.declined:
                tokens += other.tokens_at_stake
            if tokens and name != request:
                total += min(tokens, prompt.tokens_beyond(own), prompt.tokens_beyond(previous))
                previous = prompt
        return total / self.prefill.tokens_per_second

    def _has_prefill_ahead(self, request: str) -> bool:
        """Return True if older requests keep the GPU busy for longer than it takes to stop a load."""
        tokens = 0
        for name in takewhile(lambda name: name != request, self.prompts):
            other = self.restores.get(name)
            if other is None or other.declined:
                tokens += self.backlog.get(name, 0)
            elif other.is_partial:
                tokens += other.tokens_at_stake
            if tokens > self.prefill.tokens_per_second * _LEAD_SECONDS:
                return True
        return False

    def _delay_of_others(self, restore: Restore) -> float:
        """Estimate the total time that the admitted restores would wait behind this one's recompute."""
        duration = restore.tokens_at_stake / self.prefill.tokens_per_second
        others = (other for other in self.restores.values() if other is not restore and not other.declined)
        return sum(max(0, duration - self._transfer_seconds(other)) for other in others if other.deadline)
