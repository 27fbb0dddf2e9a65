"""The token positions at which a request's KV is stored.

A model with sliding windows or recurrent states can resume only where they were kept. Such a position is a
checkpoint. vLLM itself makes one at the end of a prompt and at a junction, where two prompts diverge.

Periodic checkpoints serve prompts that diverge elsewhere, which is mostly near the end. A prefill therefore
keeps only its last one and every eighth. A reply keeps all, because nobody knows which will be its last.
"""

from __future__ import annotations

from dataclasses import dataclass

PREFILL_STRIDE = 8
"""A prefill keeps one in this many periodic checkpoints."""

_STORES_PER_DOUBLING = 32


@dataclass(frozen=True)
class Checkpoints:
    """The checkpoints of one request. All values are in tokens.

    Attributes:
        interval: The distance between periodic checkpoints.
        prefill_end: The position at which the reply starts, or continues after a preemption.
        junction: The position at which the prompt leaves a cached one, or 0.
        lookahead: The engine cannot end a step this close before `prefill_end`.
    """

    interval: int
    prefill_end: int
    junction: int = 0
    lookahead: int = 1

    def next_window(self, position: int) -> int:
        """Return the first checkpoint beyond `position`, for a model with sliding windows."""
        return min(self._next_required(position), _next_multiple(position, PREFILL_STRIDE * self.interval))

    def next_state(self, position: int, previous: int, step: int) -> int:
        """Return the position at which to end a step, at the latest, to keep its recurrent state.

        A state exists only between steps, so one at every eighth interval would cut steps in two. A prefill
        instead keeps that of its last step within eight intervals, or of every step if they are longer.

        Args:
            position: The start of the next step.
            previous: The request's latest checkpoint, or the start of its prefill.
            step: The expected length of a step.
        """
        required = self._next_required(position)
        can_wait = position + 2 * step <= previous + PREFILL_STRIDE * self.interval
        if can_wait or position >= self._last_in_prefill:
            return required
        return min(required, position + step)

    @property
    def _last_in_prefill(self) -> int:
        return (self.prefill_end - self.lookahead - 1) // self.interval * self.interval

    def _next_required(self, position: int) -> int:
        """Return the junction, the prefill's last periodic checkpoint or the reply's next one."""
        in_reply = _next_multiple(max(position, self.prefill_end - 1), self.interval)
        return min(end for end in (self.junction, self._last_in_prefill, in_reply) if end > position)


def _next_multiple(position: int, distance: int) -> int:
    return (position // distance + 1) * distance


def storable_tokens(prompt_tokens: int, tokens: int, interval: int) -> int:
    """Return the number of leading tokens of a running request that should be stored by now.

    Each store names the whole prefix, so a reply is stored in pieces that grow with it. What is held back, at
    most 1/32 of the tokens, is lost if the engine reuses its blocks as soon as the request ends. A checkpoint
    is never held back, because the engine frees its blocks.

    Args:
        prompt_tokens: The length of the prompt, which is never held back.
        tokens: The length of the prompt and the reply so far.
        interval: Tokens between periodic checkpoints, or 0 for none.
    """
    piece = 1 << (tokens // (2 * _STORES_PER_DOUBLING)).bit_length()
    last_checkpoint = tokens - tokens % interval if interval else 0
    return max(prompt_tokens, tokens - tokens % piece, last_checkpoint)
