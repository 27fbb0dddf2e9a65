"""Requests in arrival order, from either trace format. Block ids are kept as ranges to save memory."""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import chain, islice
from pathlib import Path

from akv.cli.replay.trace import (
    BLOCK_TOKENS,
    CONVERSATION_BLOCK_TOKENS,
    LOCAL_IDS,
    Conversation,
    TraceError,
    TraceRow,
    parse_lines,
    read_lines,
)

DEFAULT_CONCURRENCY = 64


@dataclass(frozen=True, slots=True)
class Request:
    """A prompt of `tokens` tokens. Each id in `ranges` stands for a block and the whole prefix before it.

    `arrival` is in seconds on the trace's clock.
    """

    tokens: int
    ranges: tuple[range, ...]
    arrival: float = 0.0

    @property
    def block_ids(self) -> list[int]:
        return list(chain.from_iterable(self.ranges))


@dataclass(frozen=True)
class Workload:
    """Requests in arrival order.

    Attributes:
        block_tokens: Tokens per block id.
        seconds: The time over which the requests arrive.
        conversations: The number of conversations, or 0 for a Mooncake trace, which lists only requests.
        concurrency: The number of conversations that are open at a time.
    """

    requests: Sequence[Request]
    block_tokens: int
    seconds: float
    conversations: int = 0
    concurrency: int = 0

    @classmethod
    def from_rows(cls, rows: Iterable[TraceRow]) -> Workload:
        requests = [Request(row.input_length, _as_ranges(row.hash_ids), row.timestamp / 1000) for row in rows]
        requests.sort(key=lambda request: request.arrival)
        times = [request.arrival for request in requests]
        return cls(requests, BLOCK_TOKENS, max(times, default=0) - min(times, default=0))

    @classmethod
    def from_conversations(cls, conversations: Iterable[Conversation], concurrency: int) -> Workload:
        """Interleave conversations: start `concurrency` at once, and the next whenever one completes."""
        requests: list[Request] = []
        ends: list[float] = []
        count = 0
        for count, conversation in enumerate(conversations, start=1):
            began = heapq.heappop(ends) if len(ends) == concurrency else 0.0
            base = count * LOCAL_IDS
            times = [turn.t for turn in conversation.requests]
            origin = min(times)
            for turn in conversation.requests:
                ranges = tuple(range(base + start, base + stop) for start, stop in turn.hash_ranges)
                requests.append(Request(turn.input_length, ranges, began + (turn.t - origin)))
            heapq.heappush(ends, began + (max(times) - origin))
        requests.sort(key=lambda request: request.arrival)
        # Use the mean completion time of the final conversations. The very last conversation may run alone
        # for hours, so the maximum would understate the request rate.
        seconds = sum(ends) / max(len(ends), 1)
        return cls(requests, CONVERSATION_BLOCK_TOKENS, seconds, count, len(ends))


def read_workload(path: Path, concurrency: int = DEFAULT_CONCURRENCY, limit: int | None = None) -> Workload:
    """Read a trace, and detect its format from the first line.

    Args:
        path: A file, a pipe, or a folder with a `conversations.jsonl`.
        concurrency: Conversations that are open at a time. Ignored for a Mooncake trace.
        limit: The number of requests to keep (default: all).

    Raises:
        TraceError: The file is malformed or empty.
        OSError: The file cannot be read.
    """
    rest = read_lines(path)
    first = next(rest, None)
    if first is None:
        raise TraceError(f"{path} is empty")
    lines = chain([first], rest)
    if '"requests"' not in first.text:
        return Workload.from_rows(parse_lines(islice(lines, limit), TraceRow))
    workload = Workload.from_conversations(parse_lines(lines, Conversation), concurrency)
    kept = workload.requests[:limit]
    return replace(workload, requests=kept, seconds=workload.seconds * len(kept) / len(workload.requests))


def _as_ranges(ids: Sequence[int]) -> tuple[range, ...]:
    ranges: list[range] = []
    for block_id in ids:
        start = ranges.pop().start if ranges and ranges[-1].stop == block_id else block_id
        ranges.append(range(start, block_id + 1))
    return tuple(ranges)
