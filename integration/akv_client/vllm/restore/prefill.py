"""Measures the duration of the engine's prefill steps for `PrefillCost`."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Sequence
from typing import NamedTuple

from vllm.v1.request import Request, RequestStatus

from akv_client.restore.prefill_cost import PrefillCost


class _Step(NamedTuple):
    """A scheduled step that includes prefill. It is complete when `request` has computed `spans[0]`."""

    request: Request
    spans: Sequence[range]
    scheduled_at: float


class PrefillTimer:
    """Times steps by polling their requests' progress, because vLLM does not report which step completed."""

    def __init__(self, cost: PrefillCost) -> None:
        self._cost = cost
        self._steps: deque[_Step] = deque()
        self._finished_at = 0.0

    def on_scheduled(self, prefills: Sequence[tuple[Request, range]]) -> None:
        """Record a step that is about to be sent to the workers, given the positions that it computes."""
        if prefills:
            self._steps.append(_Step(prefills[0][0], [span for _, span in prefills], time.monotonic()))

    @property
    def seconds_in_flight(self) -> float:
        """The estimated duration of the prefill that is scheduled but not yet complete."""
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
            else:  # The request was aborted or preempted, so the step cannot be timed.
                self._steps.popleft()
        if finished:
            now = time.monotonic()
            started = max(finished[0].scheduled_at, self._finished_at)
            self._cost.record([span for step in finished for span in step.spans], now - started)
            self._finished_at = now
