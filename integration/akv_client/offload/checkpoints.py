"""The token positions at which a request's KV is stored.

A model with sliding windows or recurrent states can resume only where they were kept. Such a position is a
checkpoint. vLLM itself makes one at the end of a prompt and at a junction, where two prompts diverge.
"""

from __future__ import annotations

from dataclasses import dataclass

DEFAULT_INTERVAL = 1024
"""Tokens between periodic checkpoints, before rounding up to whole blocks."""

_STORES_PER_DOUBLING = 32


@dataclass(frozen=True)
class Checkpoints:
    """The checkpoints of one request. All values are in tokens.

    Attributes:
        interval: The distance between periodic checkpoints.
        junction: The position at which the prompt leaves a cached one, or 0.
        excluded: Positions at which the engine cannot end a step.
    """

    interval: int
    junction: int = 0
    excluded: range = range(0)

    def next_after(self, position: int) -> int:
        """Return the first checkpoint beyond `position`."""
        periodic = (position // self.interval + 1) * self.interval
        while periodic in self.excluded:
            periodic += self.interval
        return self.junction if position < self.junction < periodic else periodic


def storable_tokens(prompt_tokens: int, tokens: int, interval: int) -> int:
    """Return how many of a running request's `tokens` to store by now.

    Each store names the whole prefix, so a reply is stored in pieces that grow with it. What is held back,
    at most 1/32 of the tokens, is lost if the engine reuses its blocks as soon as the request ends. A
    checkpoint is never held back, because the engine frees its blocks.
    """
    piece = 1 << (tokens // (2 * _STORES_PER_DOUBLING)).bit_length()
    last_checkpoint = tokens - tokens % interval if interval else 0
    return max(prompt_tokens, tokens - tokens % piece, last_checkpoint)
