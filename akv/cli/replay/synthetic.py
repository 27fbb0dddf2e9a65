"""Generates traces whose statistics match Mooncake's conversation trace.

Each turn's prompt is the previous prompt, its response and new user input, so it repeats all full blocks
of the previous turn. All prompts share their first block, and a few conversations also share a document.
Requests arrive in bursts. Lengths are in tokens.
"""

from __future__ import annotations

import heapq
import math
import random
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import cache
from itertools import islice
from pathlib import Path

from akv.cli.replay.trace import BLOCK_TOKENS, TraceRow, block_key
from akv.cli.replay.workload import DEFAULT_CONCURRENCY, Workload, read_workload

BURST_MS = 3000
# Mean number of new conversations per burst. With follow-up turns, a burst has about ten requests.
NEW_PER_BURST = 6.9
# Probability of another turn, which grows with each turn.
FIRST_CONTINUATION = 0.30
CONTINUATION_STEP = 0.06
MAX_CONTINUATION = 0.64
# Seconds until the next turn.
GAP_MEDIAN_S = 123.0
GAP_SIGMA = 1.05
MIN_INPUT = 891
MAX_INPUT = 126_195
SHORT_PROMPT_SHARE = 0.27
SHORT_MAX = 1536
LONG_MEDIAN = 8400.0
LONG_SIGMA = 1.0
USER_MEDIAN = 640.0
USER_SIGMA = 1.85
ANSWER_MEAN = 345.0
ANSWER_SIGMA = 190.0
MAX_ANSWER = 2000
# Conversations that start with a shared document.
DOCUMENT_CHANCE = 0.05
DOCUMENTS = 24
DOCUMENT_BLOCKS = (10, 28)


@dataclass(order=True)
class _Conversation:
    """A conversation whose next prompt, made of `blocks`, arrives at `due_ms`."""

    due_ms: int
    order: int
    input_length: int = field(compare=False)
    blocks: list[int] = field(compare=False)
    turns: int = field(compare=False)


class TraceGenerator:
    """A deterministic, endless source of requests in arrival order."""

    def __init__(self, seed: int) -> None:
        self._random = random.Random(seed)
        self._next_block = 1
        self._order = 0
        self._pending: list[_Conversation] = []
        self._documents: list[list[int]] = []

    def rows(self) -> Iterator[TraceRow]:
        now = 0
        while True:
            burst = self._due(now)
            burst += [self._new_conversation(now) for _ in range(self._poisson(NEW_PER_BURST))]
            self._random.shuffle(burst)
            for conversation in burst:
                yield self._turn(now, conversation)
            now += BURST_MS

    def _due(self, now: int) -> list[_Conversation]:
        due = []
        while self._pending and self._pending[0].due_ms <= now:
            due.append(heapq.heappop(self._pending))
        return due

    def _new_conversation(self, now: int) -> _Conversation:
        rng = self._random
        if rng.random() < SHORT_PROMPT_SHARE:
            length = rng.randint(MIN_INPUT, SHORT_MAX)
        else:
            length = self._lognormal(LONG_MEDIAN, LONG_SIGMA, MIN_INPUT, MAX_INPUT)
        head = [0]
        if rng.random() < DOCUMENT_CHANCE:
            head += self._document()
            length = max(length, len(head) * BLOCK_TOKENS + rng.randint(1, 4 * BLOCK_TOKENS))
        self._order += 1
        return _Conversation(now, self._order, length, self._extend(head, length), 0)

    def _document(self) -> list[int]:
        if len(self._documents) < DOCUMENTS:
            size = self._random.randint(*DOCUMENT_BLOCKS)
            self._documents.append(self._extend([], size * BLOCK_TOKENS))
            return self._documents[-1]
        return self._random.choice(self._documents)

    def _extend(self, head: list[int], length: int) -> list[int]:
        """Append new block ids to `head` until it covers `length` tokens."""
        new = -(-length // BLOCK_TOKENS) - len(head)
        first = self._next_block
        self._next_block += new
        return [*head, *range(first, first + new)]

    def _turn(self, now: int, conversation: _Conversation) -> TraceRow:
        answer = min(max(round(self._random.gauss(ANSWER_MEAN, ANSWER_SIGMA)), 1), MAX_ANSWER)
        row = TraceRow(
            timestamp=now,
            input_length=conversation.input_length,
            output_length=answer,
            hash_ids=tuple(conversation.blocks),
        )
        self._schedule_next_turn(now, conversation, answer)
        return row

    def _schedule_next_turn(self, now: int, conversation: _Conversation, answer: int) -> None:
        rng = self._random
        chance = min(FIRST_CONTINUATION + CONTINUATION_STEP * conversation.turns, MAX_CONTINUATION)
        user = self._lognormal(USER_MEDIAN, USER_SIGMA, 8, MAX_INPUT)
        length = conversation.input_length + answer + user
        gap_ms = self._lognormal(GAP_MEDIAN_S * 1000, GAP_SIGMA, 15_000, 3_000_000)
        if rng.random() >= chance or length > MAX_INPUT:
            return
        full = conversation.blocks[: conversation.input_length // BLOCK_TOKENS]
        self._order += 1
        next_turn = _Conversation(
            now + gap_ms, self._order, length, self._extend(full, length), conversation.turns + 1
        )
        heapq.heappush(self._pending, next_turn)

    def _lognormal(self, median: float, sigma: float, low: int, high: int) -> int:
        return min(max(round(self._random.lognormvariate(math.log(median), sigma)), low), high)

    def _poisson(self, mean: float) -> int:
        limit = math.exp(-mean)
        product = self._random.random()
        count = 0
        while product > limit:
            product *= self._random.random()
            count += 1
        return count


def load_workload(trace: Path | None, requests: int, concurrency: int = DEFAULT_CONCURRENCY) -> Workload:
    """Return the first `requests` requests of `trace`, or of a synthetic trace if `trace` is None.

    Raises:
        TraceError: The file is malformed or empty.
        OSError: The file cannot be read.
    """
    if trace:
        return read_workload(trace, concurrency, limit=requests)
    return Workload.from_rows(islice(TraceGenerator(seed=1).rows(), requests))


def load_prompts(trace: Path | None, requests: int) -> list[list[bytes]]:
    """Return the 32-byte block keys of each prompt of `load_workload`, in arrival order.

    Raises:
        TraceError: The file is malformed or empty.
        OSError: The file cannot be read.
    """
    shared_key = cache(block_key)
    return [list(map(shared_key, request.block_ids)) for request in load_workload(trace, requests).requests]
