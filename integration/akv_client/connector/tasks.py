"""Runs coroutines that submit client requests and await them.

An engine polls its connector once per step, which is too seldom to send the next request of a sequence. One
thread therefore polls the client for all of a connector's coroutines. It is not asyncio, whose loop gives up
the GIL several times per request.
"""

from __future__ import annotations

import logging
import os
import select
import threading
import types
from collections import deque
from collections.abc import Coroutine, Generator
from concurrent.futures import Future, wait
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, TypeAlias, TypeVar

from akv_client.client import Client
from akv_client.request import Request

logger = logging.getLogger(__name__)

_T = TypeVar("_T")

Task: TypeAlias = Coroutine[Any, Any, _T]
"""A coroutine that awaits nothing but `completion` and `next_poll`."""

_POLL_MILLISECONDS = 1000


@types.coroutine
def completion(request: Request[_T]) -> Generator[Request[_T], None, _T]:
    """Wait until the request is done, and return its result."""
    if not request.done:
        yield request
    return request.result()


@types.coroutine
def next_poll() -> Generator[None, None, None]:
    """Wait until any request completes or releases its buffers, or for a second. Needs a `TaskLoop`."""
    yield


def _wait(request: Request[Any]) -> None:
    with suppress(Exception):  # The task meets the same exception when it reads the result.
        request.result()


def run_blocking(client: Client, task: Task[_T]) -> _T:
    """Run a task on the calling thread, for an engine that has I/O threads of its own.

    The client must have no `TaskLoop`, because this discards its completions.
    """
    try:
        while True:
            _wait(task.send(None))
    except StopIteration as stop:
        result: _T = stop.value
        return result
    finally:
        client.poll()


class TaskLoop:
    """The thread that resumes tasks. It is the only caller of the client's `poll`."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._waiting: dict[_Entry, Request[Any] | None] = {}
        self._lock = threading.Lock()
        self._stop_fd = os.eventfd(0, os.EFD_CLOEXEC)
        self._thread = threading.Thread(target=self._run, name="akv-connector", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Close the client, which ends every request, and run the remaining tasks to their end."""
        if self._stop_fd >= 0:
            os.eventfd_write(self._stop_fd, 1)
            self._thread.join()
            os.close(self._stop_fd)
            self._stop_fd = -1
        self._client.close()
        while self._waiting:
            entry, request = self._waiting.popitem()
            if request is not None:
                _wait(request)
            self.resume(entry)

    def resume(self, entry: _Entry | None) -> None:
        """Run a task on the calling thread until it waits, and then any task that its end admits."""
        while entry is not None:
            try:
                request = entry.task.send(None)
            except StopIteration as stop:
                entry.future.set_result(stop.value)
                entry = entry.queue.take_next()
            except Exception as error:  # One failed task must not stop the thread that runs all of them.
                logger.exception("akv: a connector task failed")
                entry.future.set_exception(error)
                entry = entry.queue.take_next()
            else:
                self._waiting[entry] = request
                # The loop may have polled the completion just before it could see the task.
                if request is None or not request.done or not self._claim(entry, request):
                    return

    def _claim(self, entry: _Entry, request: Request[Any] | None) -> bool:
        """Return True in exactly one of the threads that saw the request finish."""
        with self._lock:
            if claimed := entry in self._waiting and self._waiting[entry] is request:
                del self._waiting[entry]
            return claimed

    def _run(self) -> None:
        poller = select.poll()
        poller.register(self._stop_fd, select.POLLIN)
        poller.register(self._client, select.POLLIN)
        while self._client.fileno() >= 0 and self._stop_fd not in dict(poller.poll(_POLL_MILLISECONDS)):
            self._client.poll()
            for entry, request in self._waiting.copy().items():
                if (request is None or request.done) and self._claim(entry, request):
                    self.resume(entry)


class TaskQueue:
    """Starts tasks in order, at most `width` at a time. Thread-safe.

    The engine bounds the queue, because each task belongs to a request or to memory that it has admitted.
    Every task must end within `timeout` seconds of its submission.
    """

    def __init__(self, loop: TaskLoop, width: float, timeout: float) -> None:
        self._loop, self._vacancies, self._timeout = loop, width, timeout
        self._lock = threading.Lock()
        self._queued: deque[_Entry] = deque()
        self._unfinished: set[Future[Any]] = set()

    def submit(self, task: Task[_T]) -> Future[_T]:
        """Queue a task without blocking. If there is room, its first request is sent before this returns."""
        entry = _Entry(task, self, Future())
        entry.future.set_running_or_notify_cancel()  # Tasks cannot be cancelled.
        self._unfinished.add(entry.future)
        entry.future.add_done_callback(self._unfinished.discard)
        with self._lock:
            if not self._vacancies:
                self._queued.append(entry)
                return entry.future
            self._vacancies -= 1
        self._loop.resume(entry)
        return entry.future

    def take_next(self) -> _Entry | None:
        """Give a finished task's place to the next one, if there is any."""
        with self._lock:
            if self._queued:
                return self._queued.popleft()
            self._vacancies += 1
            return None

    def flush(self) -> None:
        """Wait for the tasks submitted so far."""
        wait(self._unfinished.copy(), self._timeout)


@dataclass(eq=False)
class _Entry:
    task: Task[Any]
    queue: TaskQueue
    future: Future[Any]
