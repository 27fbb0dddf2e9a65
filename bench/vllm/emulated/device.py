"""A GPU's asynchronous execution: work runs at any time that its declared dependencies allow."""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Callable, Sequence
from typing import ClassVar

from bench.vllm.emulated.config import Gpu
from bench.vllm.emulated.results import Stats

# The connector's copiers wait for operations on threads of their own.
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

    def wait(self) -> None:
        """Run this operation and those that it depends on, and no others."""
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
    """

    current: ClassVar[Device]

    def __init__(self, gpu: Gpu, rank: int, stats: Stats) -> None:
        self.rank = rank
        self.gpu = gpu
        self.stats = stats
        self.compute = Operation()
        self._random = random.Random(f"{gpu.seed}/{rank}")
        self._polls = 0
        self._copies: dict[Operation, int] = {}  # With the poll from which each may run.

    def launch(self, kernel: Callable[[], None], seconds: float = 0.0) -> None:
        """Queue a kernel on the compute stream, which at random keeps up with the host or falls behind."""
        self.compute = Operation(kernel if self.gpu.checks else None, [self.compute], seconds)
        if self._random.random() < 0.5 and self.compute.is_due:
            self.compute.wait()

    def make_compute_wait(self, operation: Operation) -> None:
        self.compute = Operation(after=[self.compute, operation])

    def start_copy(self, work: Callable[[], None], after: Sequence[Operation], seconds: float) -> Operation:
        """Queue a copy. Half of them run as early as they can, and the others late."""
        copy = Operation(work if self.gpu.checks else None, after, seconds)
        delay = self._random.choice([0, self._random.randint(0, self.gpu.copy_delay)])
        self._copies[copy] = max([self._polls + delay, *(self._copies.get(other, 0) for other in after)])
        self._run_copies()
        return copy

    def poll(self) -> None:
        """Let the copies make progress, including any that the host has forgotten."""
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
