"""Generates coding agents' conversations whose statistics match WEKA's agentic trace.

Each prompt extends the previous one, until the agent replaces its history with a summary. Lengths are in
tokens and times in seconds. Each tuple constant is the median and the sigma of a log-normal distribution.
"""

from __future__ import annotations

import math
import random
from collections.abc import Iterator

from akv.cli.replay.trace import CONVERSATION_BLOCK_TOKENS, Conversation, Turn

CONVERSATIONS = 355
SYSTEM_PROMPT = 14_400
MAX_INPUT = 260_000
TURNS = (43, 0.95)
FIRST_INPUT = (35_000, 1.1)
GROWTH = (700, 1.25)
REPLY = (222, 1.15)
GAP = (17, 0.8)
# Probability and length of the longer gap in which an agent waits for the user instead of a tool.
PAUSE_CHANCE = 0.11
PAUSE = (300, 1.6)
SUMMARY_CHANCE = 0.01


def generate_agents(seed: int = 1) -> Iterator[Conversation]:
    """Yield `CONVERSATIONS` conversations, which depend only on `seed`."""
    rng = random.Random(seed)
    reply_rng = random.Random(f"replies {seed}")
    for _ in range(CONVERSATIONS):
        yield Conversation(requests=tuple(_turns(rng, reply_rng)))


def _turns(rng: random.Random, reply_rng: random.Random) -> Iterator[Turn]:
    def draw(median: float, sigma: float, source: random.Random = rng) -> int:
        return math.ceil(source.lognormvariate(math.log(median), sigma))

    system_blocks = SYSTEM_PROMPT // CONVERSATION_BLOCK_TOKENS
    now = 0
    history = 0
    first_id = system_blocks
    next_id = system_blocks
    for _ in range(draw(*TURNS)):
        history += draw(*GROWTH)
        if not now or SYSTEM_PROMPT + history > MAX_INPUT or rng.random() < SUMMARY_CHANCE:
            history = min(draw(*FIRST_INPUT), MAX_INPUT - SYSTEM_PROMPT)
            first_id = next_id
        next_id = first_id + history // CONVERSATION_BLOCK_TOKENS
        ranges = ((0, system_blocks), (first_id, next_id))
        reply = draw(*REPLY, reply_rng)
        yield Turn(t=now, input_length=SYSTEM_PROMPT + history, output_length=reply, hash_ranges=ranges)
        now += draw(*PAUSE if rng.random() < PAUSE_CHANCE else GAP)
