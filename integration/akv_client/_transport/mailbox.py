"""A queue between threads whose consumer waits on a file descriptor."""

from __future__ import annotations

import os
import threading
import weakref
from collections import deque
from typing import Generic, TypeVar

_T = TypeVar("_T")


class Mailbox(Generic[_T]):
    """A queue with an eventfd. With `capacity`, a full queue drops its oldest item."""

    def __init__(self, capacity: int | None = None) -> None:
        self.fd = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        self.lock = threading.RLock()  # Reentrant, because a signal handler may call the client.
        self._items: deque[_T] = deque(maxlen=capacity)
        self._close_fd = weakref.finalize(self, os.close, self.fd)
        self._close_fd.atexit = False

    @property
    def full(self) -> bool:
        return len(self._items) == self._items.maxlen

    def put(self, item: _T) -> None:
        with self.lock:
            self._items.append(item)
            if self.fd >= 0:
                os.eventfd_write(self.fd, 1)

    def drain(self) -> list[_T]:
        """Remove all items. If there are several consumers, each must hold `lock`."""
        if self.fd >= 0:
            try:  # noqa: SIM105 - suppress() is slow for a path that every call takes
                os.eventfd_read(self.fd)
            except BlockingIOError:
                pass
        return [self._items.popleft() for _ in range(len(self._items))]

    def close(self) -> None:
        """Close the eventfd. The queue itself keeps working."""
        with self.lock:
            self.fd = -1
            self._close_fd()

    def close_after_fork(self) -> None:
        self.lock = threading.RLock()  # Its holder may not exist in the child.
        self._items.clear()
        self.close()
