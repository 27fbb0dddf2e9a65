"""Background tasks whose completion LMCache's controllers await on an eventfd."""

from __future__ import annotations

import itertools
import os
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Generic, TypeVar

from lmcache.logging import init_logger

logger = init_logger(__name__)

_T = TypeVar("_T")

_THREADS = 4


class TaskQueue(Generic[_T]):
    """Runs tasks of one kind and keeps each result until it is taken.

    LMCache bounds the queue, because it admits only as much work as fits into L1.
    """

    def __init__(self, name: str) -> None:
        self.event_fd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._name = name
        self._unordered = ThreadPoolExecutor(_THREADS, f"akv-{name}")
        self._ordered = [ThreadPoolExecutor(1, f"akv-{name}") for _ in range(_THREADS)]
        self._ids = itertools.count()
        self._lock = threading.Lock()
        self._results: dict[int, _T] = {}

    def submit(self, task: Callable[[], _T], on_error: _T, order_key: int | None = None) -> int:
        """Queue a task and return its id.

        Args:
            task: Computes the result within a deadline.
            on_error: The result if `task` raises.
            order_key: Tasks with the same key run one after the other.
        """
        task_id = next(self._ids)
        executor = self._unordered if order_key is None else self._ordered[order_key % _THREADS]
        executor.submit(self._run, task_id, task, on_error)
        return task_id

    def _run(self, task_id: int, task: Callable[[], _T], result: _T) -> None:
        try:
            result = task()
        except Exception:  # Without a result, LMCache would keep the request waiting and its objects locked.
            logger.exception("akv %s failed", self._name)
        with self._lock:
            self._results[task_id] = result
        os.eventfd_write(self.event_fd, 1)

    def take(self, task_id: int) -> _T | None:
        with self._lock:
            return self._results.pop(task_id, None)

    def take_all(self) -> dict[int, _T]:
        with self._lock:
            results, self._results = self._results, {}
        return results

    def flush(self) -> None:
        """Wait for the ordered tasks that have been submitted so far."""
        for barrier in [executor.submit(lambda: None) for executor in self._ordered]:
            barrier.result()

    def close(self) -> None:
        for executor in (self._unordered, *self._ordered):
            executor.shutdown()
        os.close(self.event_fd)
