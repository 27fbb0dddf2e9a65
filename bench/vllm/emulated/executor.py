"""Runs an engine's workers one after another, in the scheduler's thread."""

from __future__ import annotations

import pickle
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from typing import Any, TypeVar, cast

from typing_extensions import override
from vllm.config import VllmConfig, set_current_vllm_config
from vllm.v1.core.sched.output import GrammarOutput, SchedulerOutput
from vllm.v1.executor.abstract import Executor
from vllm.v1.outputs import ModelRunnerOutput
from vllm.v1.serial_utils import run_method

from bench.vllm.emulated.broadcaster import Interconnect
from bench.vllm.emulated.config import Gpu
from bench.vllm.emulated.device import Device
from bench.vllm.emulated.layouts import Depth
from bench.vllm.emulated.results import CollectiveError, Stats
from bench.vllm.emulated.runner import PendingOutput
from bench.vllm.emulated.worker import Worker

_Message = TypeVar("_Message")


class _StepFuture(Future[ModelRunnerOutput | None]):
    """A future that waits for the device only when the scheduler requests the step's output."""

    def __init__(self, collect: Callable[[], ModelRunnerOutput | None]) -> None:
        super().__init__()
        self._collect = collect

    @override
    def result(self, timeout: float | None = None) -> ModelRunnerOutput | None:
        if not self.done():
            self.set_result(self._collect())
        return super().result(timeout)


class EmulatedExecutor(Executor):
    """Behaves as the executor that the configuration names: "uni" for one GPU, and otherwise "mp".

    The methods that vLLM overloads on `non_block` return `Any`.

    Args:
        on_step: Called with each step before it runs.

    Attributes:
        worker_cpu: CPU seconds that the workers have spent on steps.
    """

    def __init__(
        self,
        config: VllmConfig,
        gpu: Gpu,
        depth: Depth,
        stats: Stats,
        on_step: Callable[[SchedulerOutput], None],
    ) -> None:
        self.worker_cpu = 0.0
        self._poll_seconds = gpu.poll_seconds
        self._depth = depth
        self._on_step = on_step
        self._has_processes = config.parallel_config.distributed_executor_backend != "uni"
        broadcasts: list[object] = []
        ranks = config.parallel_config.tensor_parallel_size
        self._stages = [Interconnect(ranks) for _ in range(config.parallel_config.pipeline_parallel_size)]
        self.workers = [
            Worker(
                self._send(config), rank, Device(gpu, rank, stats), broadcasts, self._stages[rank // ranks]
            )
            for rank in range(config.parallel_config.world_size)
        ]
        super().__init__(config)

    @override
    def _init_executor(self) -> None:
        self.collective_rpc("load_model", args=(self._depth,))

    @override
    def check_health(self) -> None:
        """Do nothing, because a worker's exception propagates directly to the caller."""

    @override
    def collective_rpc(
        self,
        method: str | Callable[..., object],
        timeout: float | None = None,
        args: tuple[object, ...] = (),
        kwargs: Mapping[str, object] | None = None,
        non_block: bool = False,
    ) -> Any:
        assert not non_block
        results = []
        for worker in self.workers:
            with worker.running(), set_current_vllm_config(worker.config):
                results.append(self._send(run_method(worker, method, self._send(args), dict(kwargs or {}))))
        return results

    @override
    def execute_model(self, scheduler_output: SchedulerOutput, non_block: bool = False) -> Any:
        started = time.thread_time()
        self._on_step(scheduler_output)
        pending = []
        for worker in self.workers:
            with worker.running():
                pending.append(worker.runner.execute(self._send(scheduler_output)))
        if any(stage.incomplete for stage in self._stages):
            raise CollectiveError("a rank skipped a broadcast")
        self.worker_cpu += time.thread_time() - started
        self._step = _StepFuture(lambda: self._collect(pending))
        return self._step if non_block else self._step.result()

    @override
    def sample_tokens(self, grammar_output: GrammarOutput | None, non_block: bool = False) -> Any:
        return self._step if non_block else self._step.result()

    def _collect(self, pending: list[PendingOutput]) -> ModelRunnerOutput | None:
        started = time.thread_time()
        # A worker with a process of its own polls its connector while the GPU runs.
        while self._has_processes and not all(part.forward.is_due for part in pending):
            remaining = max(part.forward.ends_at for part in pending) - time.monotonic()
            time.sleep(max(0.0, min(self._poll_seconds, remaining)))
            for worker in self.workers:
                with worker.running():
                    worker.runner.poll_transfers()
        outputs: list[ModelRunnerOutput | None] = []
        for worker, part in zip(self.workers, pending, strict=True):
            with worker.running():
                outputs.append(self._send(part.get()))
        self.worker_cpu += time.thread_time() - started
        if self._has_processes and self.kv_output_aggregator:
            return self.kv_output_aggregator.aggregate(outputs)
        return outputs[0]

    def _send(self, message: _Message) -> _Message:
        """Return the message as its receiver would see it: a copy, if the workers emulate processes."""
        if not self._has_processes:
            return message
        return cast(_Message, pickle.loads(pickle.dumps(message)))  # noqa: S301 - our own bytes
