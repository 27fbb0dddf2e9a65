"""Observes the engine's prefill, for the planner: its speed, and the tokens that are left."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Mapping
from typing import NamedTuple

from vllm.distributed.kv_transfer.kv_connector.v1.offloading.state import RequestOffloadState
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.request import Request, RequestStatus

from akv_client.restore.planner import RestorePlanner


class _Step(NamedTuple):
    """A step with prompt tokens. It has finished when `request` has computed `end` tokens."""

    request: Request
    end: int
    tokens: int
    scheduled_at: float


class PrefillObserver:
    """Times steps by their requests' progress, because vLLM does not say which step has ended."""

    def __init__(self, planner: RestorePlanner) -> None:
        self._planner = planner
        self._steps: deque[_Step] = deque()
        self._finished_at = 0.0

    def on_scheduled(self, output: SchedulerOutput, states: Mapping[str, RequestOffloadState]) -> None:
        """Note a step that is about to be sent to the workers."""
        prefills = []
        for request_id in self._planner.backlog.keys() & output.num_scheduled_tokens.keys():
            request = states[request_id].req
            end = request.num_computed_tokens + output.num_scheduled_tokens[request_id]
            prefills.append((request, end))
            self._planner.backlog[request_id] = request.num_tokens - end
            if end >= request.num_tokens:
                del self._planner.backlog[request_id]
        if prefills:
            tokens = sum(end - request.num_computed_tokens for request, end in prefills)
            self._steps.append(_Step(*prefills[0], tokens, time.monotonic()))

    @property
    def seconds_in_flight(self) -> float:
        """The expected duration of the prefill that the workers have been sent."""
        return sum(step.tokens for step in self._steps) / self._planner.prefill.tokens_per_second

    def poll(self) -> None:
        """Measure the steps that have finished since the last call."""
        finished = []
        while self._steps:
            request, end, _, _ = self._steps[0]
            if request.num_computed_tokens - request.num_in_flight_tokens >= end:
                finished.append(self._steps.popleft())
            elif request.status is RequestStatus.RUNNING:
                break
            else:  # It was aborted or preempted.
                self._steps.popleft()
        if finished:
            now = time.monotonic()
            started = max(finished[0].scheduled_at, self._finished_at)
            self._planner.prefill.record(sum(step.tokens for step in finished), now - started)
            self._finished_at = now
