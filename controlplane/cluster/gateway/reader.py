"""Reads cluster snapshots from etcd, failing over between members and hosts."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from dataclasses import replace

from controlplane.base.backoff import Backoff
from controlplane.base.logging import get_logger
from controlplane.base.tasks import take_event
from controlplane.cluster.gateway.members import Members, MembersError, MemberSource
from controlplane.etcd.client import EtcdClient
from controlplane.etcd.endpoints import CredentialsSource
from controlplane.etcd.errors import StoreError
from controlplane.etcd.snapshot import PREFIXES, SnapshotPoller
from controlplane.etcd.watch import Watch
from controlplane.model.cards import ClusterSnapshot
from controlplane.model.view import Decision, GatewayView

REFRESH_SECONDS = 10.0


log = get_logger("cluster-session")


class EtcdSession:
    """An etcd client with a watch that sets `wake` on every change.

    The watch only triggers early reads. Polling continues regardless, so a failed watch delays a change by at
    most one poll interval.

    `seconds` is the timeout of each etcd call.
    """

    def __init__(
        self,
        endpoints: Sequence[str],
        seconds: float,
        wake: asyncio.Event,
        credentials: CredentialsSource | None = None,
    ) -> None:
        self._client = EtcdClient(endpoints, call_seconds=seconds, credentials=credentials)
        self._poller = SnapshotPoller(self._client)
        self._wake = wake
        self._watch: Watch | None = None
        self._watch_backoff = Backoff(1.0, 30.0)
        self._next_watch_at = 0.0
        self._accepted: ClusterSnapshot | None = None
        # The revision that a working watch must have reached, because a read has found a change at this
        # revision or later.
        self._expected_revision = 0

    @property
    def endpoints(self) -> tuple[str, ...]:
        return self._client.endpoints

    def use_endpoints(self, endpoints: Sequence[str]) -> None:
        """Switch to these etcd members, keeping existing connections to members that are still listed."""
        self._client.set_endpoints(endpoints)

    async def read(self) -> ClusterSnapshot:
        """Return a linearizable snapshot. The records are transferred only if they may have changed.

        Raises:
            StoreError: No member responded in time.
        """
        return await self._poller.poll(self._watch.revision if self._watch is not None else 0)

    async def keep_watching(self, snapshot: ClusterSnapshot) -> None:
        """Start the watch, or replace a failed watch. `snapshot` is the read that the view just accepted."""
        if self._watch is not None:
            if (problem := self._watch_problem(self._watch)) is None:
                self._watch_backoff.reset()
            else:
                log.warning("etcd watch lost", endpoint=self._watch.endpoint.address, reason=problem)
                await self._stop_watch()
        if self._watch is None and time.monotonic() >= self._next_watch_at:
            self._next_watch_at = time.monotonic() + self._watch_backoff.next()
            self._watch = Watch(
                self._client.pool.candidates()[0], PREFIXES, snapshot.revision, self._wake.set
            )
        before = self._accepted
        self._accepted = snapshot
        if before is not None and replace(before, revision=snapshot.revision) != snapshot:
            self._expected_revision = before.revision + 1

    async def avoid_current(self) -> None:
        """Avoid a member that returned stale data, and stop the watch, which may use that member."""
        self._client.avoid_current()
        await self._stop_watch()

    async def close(self) -> None:
        await self._stop_watch()
        await self._client.close()

    def _watch_problem(self, watch: Watch) -> str | None:
        if watch.endpoint is not self._client.pool.candidates()[0]:
            return "reads have moved to another member"
        if watch.error is None and watch.revision < self._expected_revision:
            return "the watch missed a change"
        return watch.error

    async def _stop_watch(self) -> None:
        watch = self._watch
        self._watch = None
        if watch is not None:
            await watch.close()


class ClusterReader:
    """Feeds snapshots and read failures into a `GatewayView`. Supports one read at a time.

    If the view rejects a snapshot, the same read tries the other members and then the other hosts.

    `seconds` is the timeout of each etcd call.
    """

    def __init__(self, source: MemberSource, view: GatewayView, seconds: float, wake: asyncio.Event) -> None:
        self._source = source
        self._view = view
        self._seconds = seconds
        self._wake = wake
        self._session: EtcdSession | None = None
        self._members: Members | None = None
        self._refused: list[str] = []
        self._refresh = asyncio.Event()

    async def close(self) -> None:
        if self._session is not None:
            await self._session.close()
            self._session = None

    async def read(self, now: float, is_poll: bool) -> Decision:
        """Read the cluster once. Failures are reported in the decision and never raised.

        Args:
            now: Start time in monotonic seconds.
            is_poll: False for an early read triggered by the watch.
        """
        decision = Decision(stale="no cluster host is configured")
        for _ in range(len(self._source)):
            before = decision
            try:
                session = await self._open()
                before = _merge(before, self._report_rejected_hosts(now))
                decision = await self._read_members(session, now, is_poll)
            except (StoreError, MembersError) as error:
                self._refresh.set()
                return _merge(before, self._view.failed(str(error), now))
            decision = _merge(before, decision)
            if decision.stale is None:
                break
            await self._switch_host()
        return decision

    async def run_member_refresh(self, pause: float) -> None:
        """Refresh the members every REFRESH_SECONDS, or `pause` seconds apart while reads fail."""
        self._refresh.set()  # Refresh early, because the first host to respond may have missed a recovery.
        while True:
            await asyncio.sleep(pause)
            await take_event(self._refresh, REFRESH_SECONDS)
            await self._source.survey(self._view.cluster_uuid)
            await self.refresh_members()

    async def refresh_members(self) -> None:
        """Rediscover the etcd members. If no host responds, the current endpoints stay in use."""
        session = self._session
        if session is None:
            return
        try:
            members = await self._find()
        except MembersError:
            return  # already logged by MemberSource
        if session is self._session:
            session.use_endpoints(members.endpoints)

    async def _open(self) -> EtcdSession:
        """Return the session, discovering members and connecting if necessary."""
        if self._source.refusal is not None:
            await self.close()
        if self._session is None:
            self._members = await self._find()
            self._session = EtcdSession(
                self._members.endpoints, self._seconds, self._wake, self._source.credentials
            )
        return self._session

    async def _find(self) -> Members:
        result = await self._source.find(self._view.check_uuid)
        self._refused += result.refused
        return result.members

    def _report_rejected_hosts(self, now: float) -> Decision:
        """Record a stale read for each newly rejected host, even though discovery then found a valid host."""
        decision = Decision()
        for reason in self._refused:
            decision = _merge(decision, self._view.failed(reason, now))
        self._refused.clear()
        return decision

    async def _read_members(self, session: EtcdSession, now: float, is_poll: bool) -> Decision:
        """Try each member once, until the view accepts a snapshot."""
        decision = Decision()
        for _ in session.endpoints:
            snapshot = await session.read()
            decision = _merge(decision, self._view.observe(snapshot, now, is_poll))
            if decision.stale is None:
                await session.keep_watching(snapshot)
                break
            await session.avoid_current()
        return decision

    async def _switch_host(self) -> None:
        if self._members is not None:
            self._source.deprioritize(self._members)
        await self.close()


def _merge(first: Decision, second: Decision) -> Decision:
    """Combine consecutive decisions. The result takes `stale` from `second`."""
    return Decision(first.events + second.events, first.changed or second.changed, second.stale)
