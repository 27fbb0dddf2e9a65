"""Generates agent conversations that arrive at a given rate of reusable tokens.

The distributions follow WEKA's traces of coding agents (github.com/callanjfox/kv-cache-tester): a
conversation opens with about 20,000 tokens, and at the median a turn adds 660 tokens after 18 s.
"""

from __future__ import annotations

import math
import random
from collections.abc import Sequence
from dataclasses import dataclass, field

from bench.vllm.emulated.config import Arrival

_OPENING_FRACTION = 0.2  # Of the longest prompt.
_TURNS_PER_OPENING = 40
# The parameters of log-normal distributions.
_GROWTH_TOKENS = (math.log(660), 1.15)
_PAUSE_SECONDS = (math.log(18), 0.6)
_REPLY_TOKENS = 4  # Emulating whole replies would take too much CPU. They count as growth instead.
_GOLDEN_RATIO = (1 + math.sqrt(5)) / 2


@dataclass(frozen=True)
class Phase:
    """A period in which requests bring `tokens_per_second` of prefixes that earlier turns have computed."""

    seconds: float
    tokens_per_second: float


@dataclass(frozen=True)
class Workload:
    """Requests for several engines.

    Attributes:
        histories: The conversations as they were before the start, which the cache must hold. Workloads
            share these, and nothing that their turns add.
        arrivals: Each engine's requests. No engine sees a conversation twice, so its own caches never hit.
    """

    histories: list[bytes]
    arrivals: list[list[Arrival]]


@dataclass
class _Conversation:
    prompt: bytes
    due: float = 0.0
    engines: set[int] = field(default_factory=set)


def _history(number: int, max_tokens: int) -> bytes:
    """Return a conversation in progress. Even the first few cover the range of lengths evenly."""
    position = (0.5 + number * _GOLDEN_RATIO) % 1
    fraction = _OPENING_FRACTION + (1 - _OPENING_FRACTION) * position
    return random.Random(f"history {number}").randbytes(int(fraction * max_tokens))


def generate(phases: Sequence[Phase], engines: int, max_tokens: int, seed: str) -> Workload:
    """Return turns that go round-robin to the engines, whether or not earlier ones have been answered."""
    rng = random.Random(seed)
    workload = Workload([], [[] for _ in range(engines)])
    conversations: list[_Conversation] = []
    turns = 0
    end = 0.0
    for phase in phases:
        now = end
        end += phase.seconds
        while now < end:
            engine = turns % engines
            turns += 1
            due = [other for other in conversations if other.due <= now and engine not in other.engines]
            if turns % _TURNS_PER_OPENING == 0:
                conversation = _Conversation(b"")
            elif due:
                conversation = due[0]
                conversations.remove(conversation)
            else:
                conversation = _Conversation(_history(len(workload.histories), max_tokens))
                workload.histories.append(conversation.prompt)

            # A turn arrives at any time within its share of the phase. Poisson arrivals would miss the
            # intended load by far in so short a run.
            reused = len(conversation.prompt)
            share = reused / phase.tokens_per_second
            at = rng.uniform(now, min(end, now + share))
            now += share
            growth = rng.lognormvariate(*_GROWTH_TOKENS) if reused else _OPENING_FRACTION * max_tokens
            conversation.prompt += rng.randbytes(min(math.ceil(growth), max_tokens - reused))
            conversation.due = at + rng.lognormvariate(*_PAUSE_SECONDS)
            conversation.engines.add(engine)
            if len(conversation.prompt) < max_tokens:
                conversations.append(conversation)
            workload.arrivals[engine].append(Arrival(at, conversation.prompt, _REPLY_TOKENS))
    return workload
