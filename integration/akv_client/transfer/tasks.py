"""Runs coroutines that submit client requests and await them.

An engine polls its connector once per step, which is too seldom to drive a sequence of dependent requests. A
background thread therefore runs all of a connector's coroutines, which need no locks among themselves. The
thread does not use asyncio, whose event loop releases the GIL several times per request.
"""

from __future__ import annotations

import logging
import os
import select
import threading
import types
from collections import deque
from collections.abc import Coroutine, Generator
from concurrent.futures import Future
from dataclasses import dataclass
from typing import Any, Protocol, TypeAlias, TypeVar

from akv_client.client import Client
from akv_client.request import Request

logger = logging.getLogger(__name__)

_T = TypeVar("_T")
_Result_co = TypeVar("_Result_co", covariant=True)

Task: TypeAlias = Coroutine[Any, Any, _T]
"""A coroutine that awaits nothing but `completion` and `next_poll`."""

_POLL_MILLISECONDS = 250
_DEVICE_POLL_MILLISECONDS = 1


class Pending(Protocol[_Result_co]):
    """A `Request`, or work on a device. No descriptor signals the end of such work, so the loop polls it."""

    @property
    def done(self) -> bool: ...

    def result(self) -> _Result_co: ...


@types.coroutine
def completion(pending: Pending[_T] | Future[_T]) -> Generator[object, None, _T]:
    """Wait for pending work, or for a future that another task or thread completes, and return its result."""
    yield pending
    return pending.result()


@types.coroutine
def next_poll() -> Generator[None, None, None]:
    """Wait until any request completes or releases its buffers, or for a quarter of a second."""
    yield


@dataclass(eq=False)
class _Entry:
    task: Task[Any]
    future: Future[Any]


class TaskLoop:
    """The thread that runs tasks. It is the only caller of the client's `poll`.

    The loop does not limit the number of tasks, because each task belongs to a request or to memory that the
    engine has already admitted.
    """

    def __init__(self, client: Client) -> None:
        self._client = client
        self._ready: deque[_Entry] = deque()
        self._waiting: dict[_Entry, Pending[Any] | None] = {}
        self._closed = False
        self._close_lock = threading.RLock()
        self._wake_fd = os.eventfd(0, os.EFD_CLOEXEC)
        self._thread = threading.Thread(target=self._run, name="akv-connector", daemon=True)
        self._thread.start()

    def submit(self, task: Task[_T]) -> Future[_T]:
        """Start a task without blocking. Tasks start in the order of these calls. Thread-safe.

        After `close`, the task runs to completion on the caller's thread.

        Returns:
            A future for the task's result. The future cannot be cancelled.
        """
        entry = _Entry(task, Future())
        entry.future.set_running_or_notify_cancel()  # Tasks cannot be cancelled.
        self._enqueue(entry)
        return entry.future

    def close(self) -> None:
        """Close the client, which fails all pending requests, and run the remaining tasks to completion."""
        with self._close_lock:
            if self._closed:
                return
            self._closed = True
            os.eventfd_write(self._wake_fd, 1)
            self._thread.join()
            os.close(self._wake_fd)
            self._client.close()
            self._finish_tasks()

    def _enqueue(self, entry: _Entry) -> None:
        if threading.current_thread() is self._thread:
            self._ready.append(entry)
            return
        with self._close_lock:
            self._ready.append(entry)
            if self._closed:
                self._finish_tasks()
            else:
                os.eventfd_write(self._wake_fd, 1)

    def _run(self) -> None:
        poller = select.poll()
        poller.register(self._wake_fd, select.POLLIN)
        poller.register(self._client, select.POLLIN)
        while not self._closed:
            events = dict(poller.poll(self._poll_milliseconds()))
            if self._wake_fd in events:
                os.eventfd_read(self._wake_fd)
            self._client.poll()
            self._run_ready_tasks()

    def _poll_milliseconds(self) -> int | None:
        if any(each is not None and not isinstance(each, Request) for each in self._waiting.values()):
            return _DEVICE_POLL_MILLISECONDS
        return _POLL_MILLISECONDS if self._waiting else None

    def _finish_tasks(self) -> None:
        """Run the remaining tasks on the calling thread, after the loop's thread has exited."""
        ended = self._thread
        self._thread = threading.current_thread()
        while self._ready or self._waiting:
            self._run_ready_tasks()
        self._thread = ended

    def _run_ready_tasks(self) -> None:
        for entry, request in list(self._waiting.items()):
            if request is None or request.done:
                del self._waiting[entry]
                self._ready.append(entry)
        while self._ready:
            self._resume(self._ready.popleft())

    def _resume(self, entry: _Entry) -> None:
        try:
            awaited = entry.task.send(None)
        except StopIteration as stop:
            entry.future.set_result(stop.value)
        except Exception as error:  # One failed task must not stop the thread that runs all of them.
            logger.exception("akv: a connector task failed")
            entry.future.set_exception(error)
        else:
            if isinstance(awaited, Future):
                awaited.add_done_callback(lambda _: self._enqueue(entry))
            elif awaited is not None and awaited.done:
                self._ready.append(entry)
            else:
                self._waiting[entry] = awaited
