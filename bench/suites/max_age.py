"""The hits and writes of one server with a maximum age, simulated in virtual time.

The cache is unlimited, so that only the age causes misses. The rule is that of
docs/internals/architecture.md#renewal.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import chain, islice
from typing import NamedTuple

from akv_client.connector_options import DEFAULT_CHUNK_TOKENS

from akv.cli.replay.synthetic_agents import generate_agents
from akv.cli.replay.trace import CONVERSATION_BLOCK_TOKENS, Conversation, read_conversations
from bench.options import Options
from bench.results import Result, markdown_table

HITS = "hits, %"
WRITTEN = "written, TB"
RELATIVE = "written / without a limit"
OUTLIVING = "conversations with a recompute"
PER_PERIOD = "their recomputes per period"
MOST = "most in one period"

_HOURS = (1, 4, 24)
_QUICK_CONVERSATIONS = 10
_BYTES_PER_TOKEN = 320 << 10  # Llama-70B
_RENEWING = "akv"
_NOT_RENEWING = "without renewal"
# A card needs the rest of the limit to erase a value.
_SERVED_FRACTION = 15 / 16


class Prompt(NamedTuple):
    """A request's arrival in seconds, and one id per chunk, which stands for the chunk and its prefix."""

    arrival: float
    chunks: Sequence[int]


@dataclass
class Replay:
    """The outcome of one conversation, in chunks.

    Attributes:
        recomputes: The arrivals of the requests that computed an expired chunk.
    """

    hits: int = 0
    written: int = 0
    recomputes: list[float] = field(default_factory=list)

    def most_recomputes(self, seconds: float) -> int:
        """Return the largest number of recomputes within any span that is shorter than `seconds`."""
        times = self.recomputes
        return max((bisect_left(times, time + seconds) - at for at, time in enumerate(times)), default=0)


def run(options: Options, result: Result) -> None:
    """Simulated hits and writes of coding agents with a maximum age of 1, 4 and 24 hours.

    The simulation is deterministic, so it is not repeated.
    """
    source = read_conversations(options.trace) if options.trace else generate_agents()
    conversations = list(map(_read_prompts, islice(source, _QUICK_CONVERSATIONS if options.quick else None)))
    result.conditions = {
        "trace": options.trace.name if options.trace else "generated",
        "conversations": len(conversations),
        "requests": sum(map(len, conversations)),
        "bytes_per_token": _BYTES_PER_TOKEN,
    }
    chunks = sum(len(prompt.chunks) for prompts in conversations for prompt in prompts)
    distinct = sum(replay(prompts, math.inf).written for prompts in conversations)
    cases = [("none", _RENEWING, math.inf)]
    cases += [(f"{hours} h", rule, 3600 * hours) for rule in (_RENEWING, _NOT_RENEWING) for hours in _HOURS]
    for case, rule, limit in cases:
        replays = [replay(prompts, limit, renews=rule == _RENEWING) for prompts in conversations]
        written = sum(each.written for each in replays)
        affected = [pair for pair in zip(conversations, replays, strict=True) if pair[1].recomputes]
        periods = sum((prompts[-1].arrival - prompts[0].arrival) / limit for prompts, _ in affected)
        figures = {
            HITS: 100 * sum(each.hits for each in replays) / chunks,
            WRITTEN: written * DEFAULT_CHUNK_TOKENS * _BYTES_PER_TOKEN / 1e12,
            RELATIVE: written / distinct,
            OUTLIVING: len(affected),
            PER_PERIOD: sum(len(each.recomputes) for each in replays) / periods if affected else 0,
            MOST: max(each.most_recomputes(limit * _SERVED_FRACTION) for each in replays),
        }
        for unit, value in figures.items():
            result.add(case, rule, unit, value)


def table(result: Result) -> str:
    """Render one row for each limit and rule."""

    def row(case: str, rule: str) -> list[str]:
        figures = {unit: cases[case][rule][0] for unit, cases in result.samples.items()}
        cells = [f"{value:.{0 if unit in (OUTLIVING, MOST) else 2}f}" for unit, value in figures.items()]
        return [case if rule == _RENEWING else f"{case}, {rule}", *cells]

    cases = result.samples[HITS]
    rows = (row(case, rule) for rule in (_RENEWING, _NOT_RENEWING) for case in cases if rule in cases[case])
    caption = "Trace: {trace}, with {conversations:,} conversations and {requests:,} requests."
    header = ["simulated maximum age", *result.samples]
    return f"{markdown_table(header, rows)}\n\n{caption.format(**result.conditions)}"


def replay(prompts: Iterable[Prompt], limit: float, *, renews: bool = True) -> Replay:
    """Serve a conversation from an empty cache, whose maximum age is `limit` seconds.

    Without `renews`, a store skips the chunks that the cache still has.
    """
    outcome = Replay()
    expiries: dict[int, float] = {}
    for now, chunks in prompts:
        hit = next((at for at, chunk in enumerate(chunks) if expiries.get(chunk, now) <= now), len(chunks))
        outcome.hits += hit
        if hit < len(chunks) and chunks[hit] in expiries:
            outcome.recomputes.append(now)
        stored = [chunk for chunk in chunks[hit:] if renews or expiries.get(chunk, now) <= now]
        expiries.update(dict.fromkeys(stored, now + limit * _SERVED_FRACTION))
        outcome.written += len(stored)
    return outcome


def _read_prompts(conversation: Conversation) -> list[Prompt]:
    """Return the requests in order. A chunk has the id of its last block."""
    stride = DEFAULT_CHUNK_TOKENS // CONVERSATION_BLOCK_TOKENS
    prompts = []
    for turn in sorted(conversation.requests, key=lambda turn: turn.t):
        blocks = chain.from_iterable(range(*ids) for ids in turn.hash_ranges)
        whole_blocks = turn.input_length // CONVERSATION_BLOCK_TOKENS
        prompts.append(Prompt(turn.t, list(islice(blocks, stride - 1, whole_blocks, stride))))
    return prompts
