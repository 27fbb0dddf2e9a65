"""An emulated engine that serves requests on a thread of its own, in virtual time."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import TypeVar

from typing_extensions import override
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.engine import EngineCoreOutput

from bench.agents.clock import Alarm, Clock
from bench.agents.models import SimulatedModel
from bench.vllm.emulated.config import EngineConfig, Gpu
from bench.vllm.emulated.engine import Engine

_T = TypeVar("_T")

# The most decode time that is skipped at once while no request waits. A long skip then delays only stores.
_SKIP_SECONDS_WITHOUT_WAITERS = 0.5
_LARGE_STEP_TOKENS = 65_536
_MIN_POLL_SECONDS = 0.001
_MAX_POLL_SECONDS = 0.025


@dataclass
class Exchange:
    """A request and its reply. Timestamps are in virtual time, and are infinite until their event occurs.

    Attributes:
        generated: The tokens of the reply so far.
        computed: The number of prompt tokens that the model computed. A recomputed token counts again.
    """

    prompt_tokens: int
    arrived_at: float
    on_end: Callable[[Exchange], None] | None
    first_token_at: float = math.inf
    ended_at: float = math.inf
    generated: int = 0
    computed: int = 0

    @property
    def ttft(self) -> float:
        return self.first_token_at - self.arrived_at

    @property
    def latency(self) -> float:
        return self.ended_at - self.arrived_at


@dataclass
class _Step:
    """The step that was scheduled last. `decoding` is empty unless all of its requests decode."""

    seconds: float = 0.0
    ends_at: float = 0.0
    decoding: list[str] = field(default_factory=list)


@dataclass(frozen=True)
class _TimedGpu(Gpu):
    """An emulated GPU whose step duration is calculated by `SimulatedEngine`."""

    step: _Step = field(default_factory=_Step)

    @override
    def step_seconds(self, tokens: int) -> float:
        return self.step.seconds


class SimulatedEngine(Engine):
    """An engine whose step durations follow from the costs of a `SimulatedModel`.

    To save CPU time, repetitions of a decode-only step bypass vLLM: virtual time advances, and each request's
    `max_tokens` drops by the number of skipped steps. Skipping stops when a request arrives or a reply is
    about to complete. Steps with prefill are never skipped.

    Args:
        skip_seconds: The most time that is skipped at once while a request waits. The request then notices
            each stage of its restore up to this much later.

    Attributes:
        gpu_wait_seconds: The time for which running requests had no step on the GPUs, because the scheduler
            was using the CPU. It stays 0 until `charge_scheduler_cpu`.
    """

    def __init__(
        self, config: EngineConfig, directory: Path, clock: Clock, model: SimulatedModel, skip_seconds: float
    ) -> None:
        self.gpu_wait_seconds = 0.0
        self._clock = clock
        self._model = model
        self._skip_seconds = skip_seconds
        self._step = _Step()
        self._inbox: list[tuple[bytes, int, Exchange]] = []
        self._exchanges: dict[str, Exchange] = {}
        self._arrival: Alarm | None = None
        self._active_at = clock.now  # The latest arrival, or end of a step that ran the model.
        super().__init__(replace(config, gpu=_TimedGpu(**vars(config.gpu), step=self._step)), directory)
        self._poll_seconds = 0  # `_serve` pauses instead.
        clock.spawn(self._serve)

    def send(
        self, prompt: bytes, reply_tokens: int = 1, on_end: Callable[[Exchange], None] | None = None
    ) -> Exchange:
        """Let a request arrive now. Each byte of the prompt is a token."""
        exchange = Exchange(len(prompt), self._clock.now, on_end)
        self._inbox.append((prompt, reply_tokens, exchange))
        self._active_at = max(self._active_at, self._clock.now)
        if self._arrival:
            self._arrival.ring()
        return exchange

    @contextmanager
    def large_steps(self) -> Iterator[None]:
        """Compute prompts in fewer steps, to save CPU time while nothing is measured."""
        config = self._scheduler.scheduler_config
        usual = config.max_num_batched_tokens
        config.max_num_batched_tokens = _LARGE_STEP_TOKENS
        self._scheduler.max_num_scheduled_tokens = _LARGE_STEP_TOKENS
        yield
        config.max_num_batched_tokens = usual
        self._scheduler.max_num_scheduled_tokens = usual

    def charge_scheduler_cpu(self) -> None:
        """From now on, advance virtual time by the real CPU time of vLLM's scheduler and its connector.

        The CPU time of the workers and of the connectors' background threads is not charged.
        """
        for name in ("add_request", "schedule", "update_from_output"):
            method = getattr(self._scheduler, name)
            setattr(self._scheduler, name, partial(self._call_and_charge, method))

    def waiting_requests(self) -> int:
        """Return the number of requests that have arrived and are not running."""
        _running, waiting = self._scheduler.get_request_counts()
        return int(waiting) + len(self._inbox)

    def kv_usage(self) -> float:
        """Return the fraction of the GPUs' KV cache that requests hold."""
        return float(self._scheduler.kv_cache_manager.usage)

    @override
    def is_idle(self) -> bool:
        return not self._inbox and super().is_idle()

    def _call_and_charge(self, method: Callable[..., _T], *args: object, **kwargs: object) -> _T:
        cpu_before = self._clock.own_cpu_seconds()
        result = method(*args, **kwargs)
        seconds = self._clock.own_cpu_seconds() - cpu_before
        if self._scheduler.running:
            queued_gpu_seconds = max(0, self._step.ends_at - self._clock.now)
            self.gpu_wait_seconds += max(0, seconds - queued_gpu_seconds)
        time.sleep(seconds)
        return result

    def _serve(self) -> None:
        while True:
            if self.is_idle():
                self._await_arrival(None)
            for prompt, reply_tokens, exchange in self._inbox:
                request_id = self._add(self._create_request(prompt, reply_tokens), exchange.arrived_at)
                self._exchanges[request_id] = exchange
            self._inbox.clear()
            self._step.decoding = []
            self._step_with_broadcasts()
            if self._step.decoding:
                self._skip_decoding()
            elif not self._step.seconds and self._clock.now >= self._active_at:
                self._pause_between_polls()

    def _step_with_broadcasts(self) -> None:
        [worker] = self._executor.workers
        before = worker.device.collective_seconds
        self.step()
        self._step.ends_at += worker.device.collective_seconds - before

    def _pause_between_polls(self) -> None:
        """Pause between scheduler steps while the GPU is idle.

        vLLM polls every millisecond. Here the interval starts at a millisecond and grows with the idle time.
        """
        waited = self._clock.now - self._active_at
        longest = max(_MAX_POLL_SECONDS, self._skip_seconds)
        self._await_arrival(min(max(_MIN_POLL_SECONDS, waited / 10), longest))

    def _await_arrival(self, timeout: float | None) -> None:
        if not self._inbox:
            self._arrival = Alarm(self._clock)
            self._clock.wait(self._arrival, timeout)
            self._arrival = None

    def _skip_decoding(self) -> None:
        step = self._step
        requests = [self._scheduler.requests.get(request_id) for request_id in step.decoding]
        if self._inbox or not all(requests):
            return
        has_waiters = len(self._exchanges) > len(requests)
        limit = self._skip_seconds if has_waiters else _SKIP_SECONDS_WITHOUT_WAITERS
        # Two tokens cannot be skipped: the token in flight, and the last token, which vLLM must schedule.
        tokens_left = min(request.max_tokens - request.num_output_tokens - 2 for request in requests)
        most = min(tokens_left, int(limit / step.seconds))
        if most <= 0:
            return
        # Wake up halfway through the last skipped step, so that the next real step follows without a gap.
        first_start = step.ends_at
        self._await_arrival(first_start + (most - 0.5) * step.seconds - self._clock.now)
        skipped = math.ceil((self._clock.now - first_start) / step.seconds)
        if skipped <= 0:
            return
        step.ends_at += skipped * step.seconds
        for worker in self._executor.workers:
            worker.device.launch(lambda: None, step.ends_at - self._clock.now)
        for request in requests:
            request.max_tokens -= skipped
            self._exchanges[request.request_id].generated += skipped

    @override
    def _count_step(self, step: SchedulerOutput) -> None:
        super()._count_step(step)
        prefill_seconds = 0.0
        context = 0
        decoding = []
        for request_id, tokens in step.num_scheduled_tokens.items():
            end = self._scheduler.requests[request_id].num_computed_tokens
            exchange = self._exchanges[request_id]
            if tokens == 1 and end > exchange.prompt_tokens:
                decoding.append(request_id)
                context += end
            else:
                prefill_seconds += self._model.prefill_seconds(end - tokens, end)
                exchange.computed += tokens
        self._step.seconds = (
            self._model.step_seconds(prefill_seconds, context) if step.num_scheduled_tokens else 0
        )
        self._step.ends_at = max(self._step.ends_at, self._clock.now) + self._step.seconds
        if self._step.seconds:
            self._active_at = self._step.ends_at
        self._step.decoding = [] if prefill_seconds else decoding

    @override
    def _record_output(self, output: EngineCoreOutput) -> None:
        super()._record_output(output)
        exchange = self._exchanges[output.request_id]
        if output.new_token_ids:
            exchange.first_token_at = min(exchange.first_token_at, self._clock.now)
            exchange.generated += len(output.new_token_ids)
        if output.finished:
            [reply] = self.take_replies()
            if reply.finish_reason != "length":
                raise RuntimeError(f"a request ended with {reply.finish_reason}")
            del self._exchanges[output.request_id]
            exchange.ended_at = self._clock.now
            if exchange.on_end:
                exchange.on_end(exchange)
