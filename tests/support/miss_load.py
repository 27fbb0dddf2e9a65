"""A benchmark with random prompts like those of `vllm bench serve`, and the bound on akv's slowdown.

The engines run in virtual time on a simulated card, so the results do not depend on the machine.
"""

from __future__ import annotations

import random
from typing import NamedTuple

from bench.agents.clock import Clock
from bench.agents.gateway import Cards, Gateway
from bench.agents.links import Server

MAX_SLOWDOWN = 1.03
HUNG_CARD = 1.0  # In bytes per second.
# The fewest staging buffers, which hold 2,048 tokens. So do the default buffers with Llama-8B.
OPTIONS = {"staging_bytes": 1}

_TOKENS_PER_SECOND = 15_000


class MissLoad(NamedTuple):
    """Requests that arrive together. Their lengths vary by half of the given averages.

    Attributes:
        step_seconds: The duration of a step with few tokens.
    """

    requests: int
    prompt_tokens: int
    reply_tokens: int
    step_seconds: float = 0.012

    def gpu_seconds(self, tokens: int) -> float:
        """Return the assumed duration of a step that computes `tokens` tokens."""
        return self.step_seconds + tokens / _TOKENS_PER_SECOND

    def generate(self) -> list[tuple[bytes, int]]:
        """Return each request's prompt, in which each byte is a token, and the length of its reply."""
        generator = random.Random(1)

        def vary(tokens: int) -> int:
            return max(1, round(tokens * generator.uniform(0.5, 1.5)))

        return [
            (generator.randbytes(vary(self.prompt_tokens)), vary(self.reply_tokens))
            for _ in range(self.requests)
        ]


def create_gateway(clock: Clock, card_rate: float) -> Gateway:
    """Return a gateway with one card, which transfers `card_rate` bytes per second."""
    server = Server(clock)
    cards = Cards(clock, [server], count=1, seed=0)
    cards.set_rate(card_rate)
    return Gateway(cards, server, has_peers=False)
