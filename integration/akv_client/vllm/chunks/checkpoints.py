"""Chooses the token positions at which a request's sliding windows and recurrent states are stored.

A model with such layers can resume from the cache only at a position whose windows and states were stored.
That position is called a checkpoint. Each request has a checkpoint at the end of its prompt, and at its
junction, which is the position where the prompt diverges from a cached prompt.

Periodic checkpoints give a partial hit to later prompts that diverge at other positions, usually near the
end. A prefill therefore stores only its last periodic checkpoint and every eighth earlier one. Decoding
stores every periodic checkpoint, because the length of the reply is not known in advance.
"""

from __future__ import annotations

from dataclasses import dataclass

PREFILL_STRIDE = 8
"""A prefill stores only every Nth periodic checkpoint, where N is this value."""


@dataclass(frozen=True)
class Checkpoints:
    """The checkpoints of one request. All values are in tokens.

    Attributes:
        interval: The distance between periodic checkpoints.
        prefill_end: The position at which the reply starts, or continues after a preemption.
        junction: The position at which the prompt diverges from a cached prompt, or 0.
        lookahead: vLLM cannot place a step boundary within this many tokens before `prefill_end`.
        prompt_ends: Checkpoints at the end of the prompt, in addition to any that vLLM creates by itself.
    """

    interval: int
    prefill_end: int
    junction: int = 0
    lookahead: int = 1
    prompt_ends: tuple[int, ...] = ()

    def next_window(self, position: int) -> int:
        """Return the first checkpoint beyond `position`, for a model with sliding windows."""
        return min(self._next_required(position), _next_multiple(position, PREFILL_STRIDE * self.interval))

    def next_state(self, position: int, previous: int, step: int) -> int:
        """Return the next position at which a step must end, so that the recurrent state there is stored.

        A recurrent state exists only at a step boundary, so checkpoints at fixed positions would split
        prefill steps in two. Instead, a prefill stores the state after the last step that ends within
        `PREFILL_STRIDE` intervals of the previous checkpoint. If steps are longer than that distance, the
        state after every step is stored.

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
        """Return the first checkpoint after `position` that is stored regardless of `PREFILL_STRIDE`."""
        in_reply = _next_multiple(max(position, self.prefill_end - 1), self.interval)
        required = (self.junction, self._last_in_prefill, *self.prompt_ends, in_reply)
        return min(end for end in required if end > position)


def _next_multiple(position: int, distance: int) -> int:
    return (position // distance + 1) * distance
