"""A GPU's asynchronous execution: work runs at any time that its declared dependencies allow."""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Callable, Sequence
from typing import ClassVar

from bench.vllm.emulated.config import Gpu
from bench.vllm.emulated.results import Stats

# Serializes the operations' work, because the connector's copiers wait for operations on their own threads.
_running = threading.RLock()


class Operation:
    """A queued kernel or copy. Its work runs only when somebody waits for it or for a later operation.

    Attributes:
        ends_at: The `time.monotonic()` at which a GPU with the assumed rates would complete it.
    """

    def __init__(
        self, work: Callable[[], None] | None = None, after: Sequence[Operation] = (), seconds: float = 0.0
    ) -> None:
        starts_at = max([time.monotonic(), *(operation.ends_at for operation in after)])
        self.ends_at: float = starts_at + seconds
        self.done = False
        self._work = work
        self._after = list(after)

    @property
    def is_due(self) -> bool:
        return time.monotonic() >= self.ends_at

    def add_dependency(self, operation: Operation) -> None:
        self._after.append(operation)

    def wait(self) -> None:
        """Sleep until `ends_at`, and then run only this operation and its dependencies."""
        if (remaining := self.ends_at - time.monotonic()) > 0:
            time.sleep(remaining)
        with _running:
            self._run()

    def _run(self) -> None:
        stack = [self]
        while stack:
            if stack[-1]._after:
                stack.append(stack[-1]._after.pop())
                continue
            operation = stack.pop()
            if operation._work:
                operation._work()
            operation._work = None
            operation.done = True


class Device:
    """One GPU.

    Attributes:
        current: The device of the worker that is running. All workers share one process.
        compute: The last operation on the compute stream.
        can_run: Set once all ranks have queued the collectives that precede `compute`.
        collective_seconds: The total duration of the collectives so far.
    """

    current: ClassVar[Device]

    def __init__(self, gpu: Gpu, rank: int, stats: Stats) -> None:
        self.rank = rank
        self.gpu = gpu
        self.stats = stats
        self.compute = Operation()
        self.can_run = threading.Event()
        self.can_run.set()
        self.collective_seconds = 0.0
        self._random = random.Random(f"{gpu.seed}/{rank}")
        self._polls = 0
        # Maps each pending copy to the poll count at which it may run.
        self._copies: dict[Operation, int] = {}

    def launch(self, kernel: Callable[[], None], seconds: float = 0.0) -> None:
        """Queue a kernel on the compute stream, which randomly runs at once or lags behind the host."""
        self.compute = Operation(kernel if self.gpu.checks else None, [self.compute], seconds)
        if self._random.random() < 0.5 and self.compute.is_due and self.can_run.is_set():
            self.compute.wait()

    def join(self, collective: Operation, has_all_ranks: threading.Event, seconds: float) -> None:
        """Queue an operation that is in the compute streams of several devices."""
        collective.add_dependency(self.compute)
        self.make_compute_wait(collective)
        self.can_run = has_all_ranks
        self.collective_seconds += seconds

    def make_compute_wait(self, operation: Operation) -> None:
        self.compute = Operation(after=[self.compute, operation])

    def start_copy(self, work: Callable[[], None], after: Sequence[Operation], seconds: float) -> Operation:
        """Queue a copy. Half of the copies are delayed by a random number of polls."""
        copy = Operation(work if self.gpu.checks else None, after, seconds)
        delay = self._random.choice([0, self._random.randint(0, self.gpu.copy_delay)])
        self._copies[copy] = max([self._polls + delay, *(self._copies.get(other, 0) for other in after)])
        self._run_copies()
        return copy

    def poll(self) -> None:
        """Run the copies that are due, including copies that the host no longer tracks."""
        self._polls += 1
        self._run_copies()

    def synchronize(self) -> None:
        for operation in (self.compute, *self._copies):
            operation.wait()

    def _run_copies(self) -> None:
        for copy, poll in list(self._copies.items()):
            if poll <= self._polls and copy.is_due:
                copy.wait()
                del self._copies[copy]
