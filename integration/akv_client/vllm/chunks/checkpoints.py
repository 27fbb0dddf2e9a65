"""The token positions at which a request's KV is stored.

A model with sliding windows or recurrent states can resume only where they were kept. Such a position is a
checkpoint. There is one at the end of a prompt and at a junction, where two prompts diverge.

Periodic checkpoints serve prompts that diverge elsewhere, which is mostly near the end. A prefill therefore
keeps only its last one and every eighth. A reply keeps all, because nobody knows which will be its last.
"""

from __future__ import annotations

from dataclasses import dataclass

PREFILL_STRIDE = 8
"""A prefill keeps one in this many periodic checkpoints."""


@dataclass(frozen=True)
class Checkpoints:
    """The checkpoints of one request. All values are in tokens.

    Attributes:
        interval: The distance between periodic checkpoints.
        prefill_end: The position at which the reply starts, or continues after a preemption.
        junction: The position at which the prompt leaves a cached one, or 0.
        lookahead: The engine cannot end a step this close before `prefill_end`.
        prompt_ends: The checkpoints at the end of the prompt that the engine does not make by itself.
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
        """Return the junction, a checkpoint at the end of the prefill, or the reply's next one."""
        in_reply = _next_multiple(max(position, self.prefill_end - 1), self.interval)
        required = (self.junction, self._last_in_prefill, *self.prompt_ends, in_reply)
        return min(end for end in required if end > position)


def _next_multiple(position: int, distance: int) -> int:
    return (position // distance + 1) * distance
