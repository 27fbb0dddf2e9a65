"""Recover from etcd's NOSPACE alarm: compact, defragment each member, disarm.

The alarm blocks lease grants, so no cluster leader can be elected. Recovery therefore runs on the host whose
member is the Raft leader. If live data fills the quota, the alarm stays on and is reported.

A learner rejects the Defragment call, yet raises the alarm again for as long as its own file is too large. A
new learner fills its file too, by replaying the Raft log. Its host therefore restarts it with etcd's option
to defragment at startup, which costs nothing because a learner has no vote.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable

from controlplane.base.backoff import Backoff, Clock
from controlplane.base.logging import get_logger
from controlplane.base.request_errors import RequestError
from controlplane.cluster.etcd.connection import EtcdConnection, probe_member
from controlplane.cluster.events import EventSink
from controlplane.cluster.periodic import ChangeDetector
from controlplane.cluster.settings import ClusterSettings
from controlplane.store.client import EtcdClient
from controlplane.store.errors import Refusal, RequestRefused, StoreError
from controlplane.store.membership import (
    Alarm,
    Member,
    MemberStatus,
    compact,
    defragment,
    disarm,
    list_alarms,
    list_members,
)

NOSPACE = "NOSPACE"
# Above this fraction of the quota, the alarm would return almost immediately.
MAX_USAGE_RATIO = 0.9
COMPACT_SECONDS = 10.0
RESUME_SECONDS = 10.0
RESUME_POLL_SECONDS = 0.1
# Defragmentation blocks a member, so unsuccessful attempts back off (seconds).
MIN_BACKOFF, MAX_BACKOFF = 10.0, 120.0

log = get_logger("etcd-space")


class NospaceRecovery:
    """Clears the NOSPACE alarm. `restart_learner` restarts and defragments the local member."""

    def __init__(
        self,
        settings: ClusterSettings,
        connection: EtcdConnection,
        events: EventSink,
        restart_learner: Callable[[], None],
        sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
        clock: Clock = time.monotonic,
    ) -> None:
        self._settings = settings
        self._connection = connection
        self._events = events
        self._restart_learner = restart_learner
        self._sleep = sleep
        self._clock = clock
        self._backoff = Backoff(MIN_BACKOFF, MAX_BACKOFF)
        self._retry_at: float | None = None
        self._problem: str | None = None
        self._log_dedup = ChangeDetector()

    async def cycle(self) -> None:
        """Do the local member's part of the recovery. Failures are logged once and retried."""
        try:
            self._problem = await self._cycle()
        except (StoreError, RequestError, TimeoutError) as error:
            self._problem = f"{type(error).__name__}: {error}"
        if self._log_dedup.changed(self._problem) and self._problem:
            log.warning("etcd alarm not cleared", reason=self._problem)
            self._events.record("alarm", self._settings.host, self._problem)

    async def _cycle(self) -> str | None:
        """Return the reason an alarm is still active, or None if there is no alarm."""
        status = await self._connection.local_status()
        if status is not None and status.learner:
            await self._shrink_learner(status)
        if status is None or status.leader_id != status.member_id:
            return None
        client = self._connection.client
        alarms = await list_alarms(client)
        others = sorted({alarm.kind for alarm in alarms if alarm.kind != NOSPACE})
        nospace = [alarm for alarm in alarms if alarm.kind == NOSPACE]
        if nospace:
            return await self._recover_when_due(client, nospace)
        self._reset_backoff()
        if others:
            return (
                f"etcd raised alarm {', '.join(others)}: one member's data differs from the others. Stop "
                "that host's service, delete its data directory and restart it to replace the member"
            )
        return None

    async def _recover_when_due(self, client: EtcdClient, alarms: list[Alarm]) -> str | None:
        """Attempt recovery unless a previous attempt is still backing off."""
        if not self._begin_attempt():
            return self._problem
        problem = await self._recover(client, alarms)
        if not problem:
            self._reset_backoff()
        return problem

    async def _shrink_learner(self, status: MemberStatus) -> None:
        if status.db_size <= self._settings.etcd_quota_bytes * MAX_USAGE_RATIO:
            self._reset_backoff()
        elif self._begin_attempt():
            await _compact_history(self._connection.client)
            self._restart_learner()

    def _begin_attempt(self) -> bool:
        """Return True, and schedule the next attempt, unless the previous one is still backing off."""
        now = self._clock()
        if self._retry_at is not None and now < self._retry_at:
            return False
        self._retry_at = now + self._backoff.next()
        return True

    def _reset_backoff(self) -> None:
        self._retry_at = None
        self._backoff.reset()

    async def _recover(self, client: EtcdClient, alarms: list[Alarm]) -> str | None:
        log.warning("etcd is out of space", quota=self._settings.etcd_quota_bytes, members=len(alarms))
        await _compact_history(client)
        used = 0
        for member in await self._defragment_order(client):
            used = max(used, await self._defragment(client, member))
        if used > self._settings.etcd_quota_bytes * MAX_USAGE_RATIO:
            return (
                f"live data uses {used} of {self._settings.etcd_quota_bytes} bytes: delete unrelated keys, "
                "or raise AWC_ETCD_QUOTA_BYTES on every host"
            )
        for alarm in alarms:
            await disarm(client, alarm)
            log.info("etcd alarm disarmed", alarm=alarm.kind, member=f"{alarm.member_id:x}", used=used)
        quota = self._settings.etcd_quota_bytes
        text = f"etcd was out of space and accepts writes again; {used} of {quota} bytes used"
        self._events.record("alarm", self._settings.host, text)
        return None

    async def _defragment_order(self, client: EtcdClient) -> list[Member]:
        """Return the responsive voters with the Raft leader last, since pausing it blocks all writes."""
        responsive: list[tuple[bool, Member]] = []
        members = await list_members(client)
        self._connection.update_endpoints(members)  # each member is contacted directly
        for member in (member for member in members if not member.learner):
            status = await probe_member(client, member)
            if status is None:
                log.warning("etcd member not defragmented", member=member.name, reason="unresponsive")
                continue
            responsive.append((status.leader_id == member.id, member))
        return [member for _, member in sorted(responsive, key=lambda pair: (pair[0], pair[1].name))]

    async def _defragment(self, client: EtcdClient, member: Member) -> int:
        """Defragment one member, wait until it serves again, and return its database size in bytes."""
        await defragment(client, member.client_urls[0])
        async with asyncio.timeout(RESUME_SECONDS):  # a timeout aborts recovery before a second member pauses
            while (status := await probe_member(client, member)) is None:
                await self._sleep(RESUME_POLL_SECONDS)
        log.info("etcd member defragmented", member=member.name, bytes=status.db_size)
        return status.db_size


async def _compact_history(client: EtcdClient) -> None:
    revision = (await client.range(b"/")).header.revision
    try:
        await compact(client, revision, seconds=COMPACT_SECONDS)
    except RequestRefused as error:
        if error.refusal is not Refusal.COMPACTED:
            raise
    log.info("etcd history compacted", revision=revision)
