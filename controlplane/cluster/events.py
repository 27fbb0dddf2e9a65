"""Record cluster events for `clustercli events`.

Events go into a bounded queue that a background task flushes to etcd. If the queue overflows, the oldest are
dropped and an alarm reports how many.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from collections import deque
from collections.abc import Callable
from typing import Protocol

from controlplane.base.logging import ChangeDetector, get_logger
from controlplane.base.request_errors import RequestError
from controlplane.etcd.client import EtcdClient
from controlplane.etcd.errors import StoreError
from controlplane.etcd.events import append_events
from controlplane.model.events import EventDeduplicator, EventDetails, EventKind

QUEUE_LENGTH = 128
BATCH = 32

log = get_logger("events")


class EventSink(Protocol):
    """Accepts events from the other parts of the service."""

    def record(self, kind: EventKind, subject: str, text: str) -> None:
        """Record an event about a card serial or a host name. Never blocks or raises."""


class ClientProvider(Protocol):
    @property
    def client(self) -> EtcdClient:
        """The etcd client.

        Raises:
            RequestError: This host is not in a cluster.
        """


class EventLog:
    """EventSink that writes to etcd. `wall_clock` returns Unix seconds."""

    def __init__(
        self, host: str, connection: ClientProvider, wall_clock: Callable[[], float] = time.time
    ) -> None:
        self._host = host
        self._connection = connection
        self._wall_clock = wall_clock
        self._queue: deque[EventDetails] = deque()
        self._deduplicator = EventDeduplicator()
        self._dropped = 0
        self._log_dedup = ChangeDetector()
        self.wake = asyncio.Event()

    def record(self, kind: EventKind, subject: str, text: str) -> None:
        """Queue an event unless it repeats the previous one with the same kind and subject."""
        event = EventDetails(kind, subject, text, self._wall_clock())
        if not self._deduplicator.is_new(event):
            return
        if len(self._queue) == QUEUE_LENGTH:
            self._queue.popleft()
            self._dropped += 1
        self._queue.append(event)
        self.wake.set()

    async def cycle(self) -> None:
        """Flush the queue. If etcd fails, the events stay queued."""
        while self._queue:
            batch, dropped = list(itertools.islice(self._queue, BATCH)), self._dropped
            drop_notice = [self._drop_notice(dropped)] if dropped else []
            try:
                await append_events(self._connection.client, self._host, [*drop_notice, *batch])
            except (StoreError, RequestError) as error:
                if self._log_dedup.changed(type(error).__name__):
                    log.warning("cannot write events", reason=str(error), queued=len(self._queue))
                return
            self._log_dedup.reset()
            self._dropped -= dropped
            self._dequeue(batch)

    def _drop_notice(self, dropped: int) -> EventDetails:
        text = f"{dropped} older events of {self._host} were dropped while etcd was unavailable"
        return EventDetails("alarm", self._host, text, self._wall_clock())

    def _dequeue(self, batch: list[EventDetails]) -> None:
        """Remove a written batch from the queue, which may have changed during the write."""
        done = set(map(id, batch))
        while self._queue and id(self._queue[0]) in done:
            self._queue.popleft()
