"""Times the engine's steps, to learn its cost of prefill."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Sequence
from typing import NamedTuple

from vllm.v1.request import Request, RequestStatus

from akv_client.restore.prefill_cost import PrefillCost


class _Step(NamedTuple):
    """A step with prompt tokens. It has finished when `request` has computed the first of its `spans`."""

    request: Request
    spans: Sequence[range]
    scheduled_at: float


class PrefillTimer:
    """Times steps by their requests' progress, because vLLM does not say which step has ended."""

    def __init__(self, cost: PrefillCost) -> None:
        self._cost = cost
        self._steps: deque[_Step] = deque()
        self._finished_at = 0.0

    def on_scheduled(self, prefills: Sequence[tuple[Request, range]]) -> None:
        """Note a step that is about to be sent to the workers, given the positions that it computes."""
        if prefills:
            self._steps.append(_Step(prefills[0][0], [span for _, span in prefills], time.monotonic()))

    @property
    def seconds_in_flight(self) -> float:
        """The expected duration of the prefill that the workers have been sent."""
        return sum(self._cost.seconds(span) for step in self._steps for span in step.spans)

    def poll(self) -> None:
        """Measure the steps that have finished since the last call."""
        finished = []
        while self._steps:
            request, spans, _ = self._steps[0]
            if request.num_computed_tokens - request.num_in_flight_tokens >= spans[0].stop:
                finished.append(self._steps.popleft())
            elif request.status is RequestStatus.RUNNING:
                break
            else:  # It was aborted or preempted.
                self._steps.popleft()
        if finished:
            now = time.monotonic()
            started = max(finished[0].scheduled_at, self._finished_at)
            self._cost.record([span for step in finished for span in step.spans], now - started)
            self._finished_at = now
