"""Results of background tasks, which LMCache's controllers await on an eventfd."""

from __future__ import annotations

import itertools
import os
import threading
from concurrent.futures import Future
from typing import Generic, TypeVar

_T = TypeVar("_T")


class TaskResults(Generic[_T]):
    """Keeps the results of one kind of task until they are taken. Thread-safe."""

    def __init__(self) -> None:
        self.event_fd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._ids = itertools.count()
        self._lock = threading.Lock()
        self._results: dict[int, _T] = {}

    def add(self, future: Future[_T], on_error: _T) -> int:
        """Track a task. When it ends, its result is kept and `event_fd` is signalled.

        Args:
            future: The task.
            on_error: Its result if it raises.

        Returns:
            A new task id.
        """
        task_id = next(self._ids)

        def publish(_: object) -> None:
            # Without a result, LMCache would keep the request waiting and its objects locked.
            with self._lock:
                self._results[task_id] = on_error if future.exception() else future.result()
            os.eventfd_write(self.event_fd, 1)

        future.add_done_callback(publish)
        return task_id

    def add_result(self, result: _T) -> int:
        """Return the id of a new task that has already ended."""
        future: Future[_T] = Future()
        future.set_result(result)
        return self.add(future, result)

    def take(self, task_id: int) -> _T | None:
        """Remove and return a task's result, or return None if it is running or was taken."""
        with self._lock:
            return self._results.pop(task_id, None)

    def take_all(self) -> dict[int, _T]:
        """Remove and return the results of all finished tasks, by id."""
        with self._lock:
            results = self._results
            self._results = {}
        return results

    def close(self) -> None:
        os.close(self.event_fd)
