"""etcd watch that fails over between members without losing or repeating changes.

A suspended member keeps its connection open, so the watch sends progress requests and abandons a member that
stays silent. After compaction, a cluster ID change or a revision rollback it yields `Reread`.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from dataclasses import dataclass
from types import TracebackType

import grpc
from akv.etcd import etcd_pb2 as pb

from controlplane.base.backoff import Backoff
from controlplane.base.logging import get_logger
from controlplane.store.client import EtcdClient
from controlplane.store.endpoints import HAS_LEADER, Endpoint
from controlplane.store.errors import Action, RequestRefused, StoreUnavailable, classify_error
from controlplane.store.kv import prefix_end

PROGRESS_SECONDS = 0.5
DEAD_SECONDS = 1.5
QUEUE_ITEMS = 256
_ALL_WATCHES = -1

log = get_logger("etcd-watch")


@dataclass(frozen=True, slots=True)
class Change:
    """One key that was written (`value`) or deleted (`value` None) at `revision`."""

    key: bytes
    value: bytes | None
    revision: int


@dataclass(frozen=True, slots=True)
class Changes:
    """Changes in revision order. One revision's changes under one prefix are always in the same batch."""

    changes: tuple[Change, ...]


@dataclass(frozen=True, slots=True)
class Reread:
    """Changes may have been missed, so the consumer must read the full state again."""

    reason: str


WatchItem = Changes | Reread


class _SessionLost(Exception):
    """The stream ended. `dead` is True if the member was unresponsive."""

    def __init__(self, reason: str, *, dead: bool = False) -> None:
        super().__init__(reason)
        self.dead = dead


class _HistoryLost(Exception):
    """The watch cannot resume from its last revision."""


class Watch:
    """Async context manager and iterator over changes under key prefixes, for a single consumer.

    A slow consumer applies backpressure. Iteration raises `RequestRefused` if etcd denies the watch.

    Args:
        client: Supplies endpoints and credentials.
        prefixes: Key prefixes to watch.
        start_revision: First revision to deliver, usually a snapshot's revision plus one.

    Attributes:
        sessions: Number of streams established so far.
    """

    def __init__(self, client: EtcdClient, prefixes: Sequence[bytes], start_revision: int) -> None:
        self._client = client
        self._prefixes = tuple(prefixes)
        # The first revision of each prefix that was not delivered yet.
        self._next_revisions = [start_revision] * len(self._prefixes)
        self._queue: asyncio.Queue[WatchItem] = asyncio.Queue(QUEUE_ITEMS)
        self._item_ready = asyncio.Event()
        self._cluster_id: int | None = None
        self._endpoint: str | None = None
        self.sessions = 0
        self._reread: str | None = None
        self._last_response_at = client.clock()
        self._lost_since: float | None = None
        self._behind_since: float | None = None
        self._rollback_reason = ""
        self._pending_watch_ids: set[int] = set()
        self._backoff = Backoff(0.05, 0.5, uniform=client.uniform)
        self._task: asyncio.Task[None] | None = None

    async def __aenter__(self) -> Watch:
        self._task = asyncio.create_task(self._run(), name="etcd-watch")
        self._task.add_done_callback(lambda _: self._item_ready.set())
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    @property
    def endpoint(self) -> str | None:
        """Address of the member being watched, or None while reconnecting."""
        return self._endpoint

    def resume_revision(self, prefix: bytes) -> int:
        """Return the first undelivered revision of a prefix."""
        return self._next_revisions[self._prefixes.index(prefix)]

    def __aiter__(self) -> Watch:
        return self

    async def __anext__(self) -> WatchItem:
        while self._queue.empty():
            if self._task is None or self._task.cancelled():
                raise StopAsyncIteration
            if self._task.done():
                self._task.result()  # propagates the task's exception
            self._item_ready.clear()
            await self._item_ready.wait()
        return self._queue.get_nowait()

    async def _emit(self, item: WatchItem) -> None:
        await self._queue.put(item)
        self._item_ready.set()

    async def _run(self) -> None:
        while True:
            origin = self._client.pool.candidates()[0]
            try:
                if self._reread is not None:
                    await self._skip_to_latest()
                await self._session(origin)
            except _HistoryLost as lost:
                log.warning("etcd watch history lost", endpoint=origin.address, reason=str(lost))
                self._reread = str(lost)
            except _SessionLost as lost:
                self._fail_over(lost, origin)
            except StoreUnavailable:
                self._fail_over(_SessionLost("no member answers"), origin)
            await asyncio.sleep(self._backoff.next())

    async def _skip_to_latest(self) -> None:
        """Skip undelivered changes and continue after the current revision."""
        header = (await self._client.range(self._prefixes[0])).header
        self._cluster_id = header.cluster_id
        self._next_revisions = [header.revision + 1] * len(self._prefixes)

    async def _session(self, origin: Endpoint) -> None:
        """Watch one member over a dedicated connection until the stream fails."""
        endpoint = Endpoint(origin.address, self._client.credentials)
        call = endpoint.watch.Watch(metadata=HAS_LEADER)
        pinger: asyncio.Task[None] | None = None
        try:
            async with asyncio.timeout(DEAD_SECONDS):
                await self._create(call)
            pinger = asyncio.create_task(_request_progress(call))
            while True:
                async with asyncio.timeout(DEAD_SECONDS):
                    response = await call.read()
                if not isinstance(response, pb.WatchResponse):
                    raise _SessionLost(f"stream ended: {await call.details()}")
                await self._handle(response, origin)
        except TimeoutError:
            if self._behind_since is not None:
                raise _HistoryLost(self._rollback_reason) from None
            raise _SessionLost(f"silent for {DEAD_SECONDS} s", dead=True) from None
        except grpc.aio.AioRpcError as error:
            raise _translate_error(error) from None
        except asyncio.InvalidStateError:
            raise _SessionLost("stream ended while the watch was created") from None
        finally:
            self._endpoint = None
            call.cancel()
            await _cancel_task(pinger)
            await endpoint.close()

    async def _create(self, call: grpc.aio.StreamStreamCall[pb.WatchRequest, pb.WatchResponse]) -> None:
        self._pending_watch_ids = set(range(1, len(self._prefixes) + 1))
        self._behind_since = None
        for watch_id, (prefix, start) in enumerate(
            zip(self._prefixes, self._next_revisions, strict=True), start=1
        ):
            # Start one revision early; `_deliver` filters it out. etcd reports no progress for a watch that
            # starts in the future, which would look like a suspended member.
            create = pb.WatchCreateRequest(
                key=prefix, range_end=prefix_end(prefix), start_revision=max(1, start - 1), watch_id=watch_id
            )
            await call.write(pb.WatchRequest(create_request=create))

    async def _handle(self, response: pb.WatchResponse, origin: Endpoint) -> None:
        if origin.address not in self._client.endpoints:
            raise _SessionLost("endpoint was removed")
        self._last_response_at = self._client.clock()
        self._check_store(response.header, self._last_response_at)
        if response.canceled:
            raise _cancelled(response)
        if response.created:
            await self._created(response, origin)
        elif response.events:
            await self._deliver(response)
        else:
            self._progress(response)

    def _check_store(self, header: pb.ResponseHeader, now: float) -> None:
        """Raise `_HistoryLost` if the cluster ID changed or the revision rolled back."""
        if self._cluster_id is not None and header.cluster_id != self._cluster_id:
            before, self._cluster_id = self._cluster_id, header.cluster_id
            raise _HistoryLost(f"cluster id changed from {before:x} to {header.cluster_id:x}")
        self._cluster_id = header.cluster_id
        seen = max(self._next_revisions) - 1
        if header.revision >= seen:
            self._behind_since = None
            return
        # A restarted member lags briefly. Only a lasting lag indicates a rollback.
        if self._behind_since is None:
            self._behind_since = now
            self._rollback_reason = f"revision went back from {seen} to {header.revision}"
        elif now - self._behind_since >= DEAD_SECONDS:
            raise _HistoryLost(self._rollback_reason)

    async def _created(self, response: pb.WatchResponse, origin: Endpoint) -> None:
        self._pending_watch_ids.discard(response.watch_id)
        if self._pending_watch_ids:
            return
        self._backoff.reset()
        self._endpoint = origin.address
        self.sessions += 1
        if self._lost_since is not None:
            gap = self._last_response_at - self._lost_since
            log.info("etcd watch resumed", endpoint=origin.address, gap_seconds=round(gap, 3))
            self._lost_since = None
        if self._reread is not None:
            reason, self._reread = self._reread, None
            await self._emit(Reread(reason))

    async def _deliver(self, response: pb.WatchResponse) -> None:
        index = response.watch_id - 1
        start = self._next_revisions[index]
        fresh = [event for event in response.events if event.kv.mod_revision >= start]
        if not fresh:
            return
        # Resume from the last event, since the header can be ahead while the watch catches up.
        await self._emit(Changes(tuple(map(_change, fresh))))
        self._next_revisions[index] = fresh[-1].kv.mod_revision + 1

    def _progress(self, response: pb.WatchResponse) -> None:
        """Advance the resume revision after a progress notification."""
        if self._pending_watch_ids:
            return
        all_prefixes = response.watch_id == _ALL_WATCHES
        for index, start in enumerate(self._next_revisions):
            if all_prefixes or index == response.watch_id - 1:
                self._next_revisions[index] = max(start, response.header.revision + 1)

    def _fail_over(self, lost: _SessionLost, origin: Endpoint) -> None:
        if self._lost_since is None:
            self._lost_since = self._last_response_at
            log.warning("etcd watch lost", endpoint=origin.address, reason=str(lost))
        if lost.dead:
            self._client.pool.quarantine(origin)
        else:
            self._client.pool.avoid(origin)


async def _request_progress(call: grpc.aio.StreamStreamCall[pb.WatchRequest, pb.WatchResponse]) -> None:
    """Send progress requests until the stream ends. The reader reports any error."""
    request = pb.WatchRequest(progress_request=pb.WatchProgressRequest())
    with contextlib.suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
        while True:
            await asyncio.sleep(PROGRESS_SECONDS)
            await call.write(request)


async def _cancel_task(task: asyncio.Task[None] | None) -> None:
    if task is not None:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


def _translate_error(error: grpc.aio.AioRpcError) -> Exception:
    text = error.details() or error.code().name
    policy = classify_error(error.code(), text)
    if policy.action is Action.FATAL:
        return RequestRefused(policy.refusal, text)
    return _SessionLost(text, dead=not policy.live)


def _cancelled(response: pb.WatchResponse) -> Exception:
    if response.compact_revision:
        return _HistoryLost(f"history before revision {response.compact_revision} was compacted")
    policy = classify_error(grpc.StatusCode.UNKNOWN, response.cancel_reason)
    if policy.action is Action.FATAL:
        return RequestRefused(policy.refusal, response.cancel_reason)
    return _SessionLost(f"cancelled by etcd: {response.cancel_reason or 'no reason given'}")


def _change(event: pb.Event) -> Change:
    deleted = event.type == pb.Event.DELETE
    return Change(event.kv.key, None if deleted else event.kv.value, event.kv.mod_revision)
