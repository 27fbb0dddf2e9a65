"""Start and complete the card drains for planned host stops. The rules are in `cards.planned_stop`."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence

from akv.v1 import cache_pb2 as pb
from controlplane.base.backoff import Attempts
from controlplane.base.logging import ChangeDetector, get_logger
from controlplane.base.request_errors import InvalidRequest, NotFound, RequestError
from controlplane.cluster.api.gateway_reports import GatewayReports
from controlplane.cluster.cards import planned_stop
from controlplane.cluster.cards.admin import READ_SECONDS
from controlplane.cluster.cards.usage import read_uptimes
from controlplane.cluster.etcd.connection import EtcdConnection, require_cluster
from controlplane.cluster.events import EventSink
from controlplane.cluster.membership.local import LocalMember
from controlplane.etcd.cache_records import write_drains
from controlplane.etcd.errors import StoreError, StoreUnavailable
from controlplane.health.identify import CardIdentifier
from controlplane.model.alarms import Alarm
from controlplane.model.cards import MAX_DRAIN_SECONDS, ClusterSnapshot, RegistryEntry

# Attempts at the compare-and-swap write. Conflicts are likely when all hosts start their drains at once.
WRITE_TRIES = 10

log = get_logger("drains")


class HostDrains:
    """Serves `clustercli drain_host`, and returns the cards to service afterwards.

    Args:
        host: This host's name.
        local: This host's membership.
        connection: The connection to etcd.
        events: Receives an event whenever a card starts or stops draining.
        reports: The gateways' reports.
        running_serials: Lists this host's running cards, or returns None if the card CLI fails.
        identifier: Reads the uptime of draining cards.
    """

    def __init__(
        self,
        host: str,
        local: LocalMember,
        connection: EtcdConnection,
        events: EventSink,
        reports: GatewayReports,
        running_serials: Callable[[], Awaitable[set[str] | None]],
        identifier: CardIdentifier,
    ) -> None:
        self._host = host
        self._local = local
        self._connection = connection
        self._events = events
        self._reports = reports
        self._running_serials = running_serials
        self._identifier = identifier
        self._tracker: planned_stop.StopTracker | None = None
        self._readiness = planned_stop.CardReadiness(host)
        self._problem = ChangeDetector()

    @property
    def not_ready(self) -> str | None:
        """The reason that this host's cards are not yet ready for a rollout to continue, or None."""
        return self._readiness.not_ready

    def alarms(self) -> list[Alarm]:
        """Return an alarm for each card of this host that is draining for a stop that is overdue."""
        return self._tracker.alarms(time.monotonic()) if self._tracker is not None else []

    async def drain(self, request: pb.DrainHostRequest) -> pb.DrainHostResponse:
        """Start, renew or undo a host's drain.

        Raises:
            RequestError: The host is unknown, the duration is too long, or this host is not in a cluster.
            StoreError: etcd is unavailable, or every write conflicted.
        """
        if request.seconds > MAX_DRAIN_SECONDS:
            raise InvalidRequest(f"a drain lasts at most {MAX_DRAIN_SECONDS} s; use cards drain for longer")
        host = request.host or self._host
        async for _ in Attempts(WRITE_TRIES):
            snapshot, reports = await self._observe(host)
            # Create the tracker before the write. A tracker created later would treat this drain as older
            # than the service's start, and complete it immediately.
            tracker = self._tracker_from(snapshot)
            if request.undo:
                entries = planned_stop.undo_drain(snapshot, host)
            else:
                entries = planned_stop.start_drain(snapshot, reports, host, request.seconds)
            started = time.monotonic()
            if await self._write(entries, snapshot):
                tracker.began(entries, started)
                no_receiver = not planned_stop.has_receiver(snapshot, reports, host)
                return pb.DrainHostResponse(host=host, no_receiver=no_receiver)
        raise StoreUnavailable("every attempt conflicted with another change")

    async def status(self, host: str) -> pb.GetHostDrainResponse:
        """Return the progress of a host's drain.

        Raises:
            RequestError: `host` is unknown, or this host is not in a cluster.
            StoreError: etcd is unavailable.
        """
        snapshot, reports = await self._observe(host)
        return planned_stop.drain_status(snapshot, reports, host)

    async def cycle(self, snapshot: ClusterSnapshot | None) -> None:
        """Remove the finished drains from the registry, and update `not_ready`.

        Args:
            snapshot: The cluster's records. None, as without a quorum, skips the cycle.
        """
        if snapshot is None:
            return
        tracker = self._tracker_from(snapshot)
        running = None
        reports = pb.ReportSummary()
        if self.not_ready or planned_stop.planned_entries(snapshot, self._host):
            running = await self._running_serials()
            reports = await self._reports.summary(cards_only=True)
        watched = tracker.watched(snapshot)
        draining = [card for card in snapshot.enabled_cards if card.xdp_serial in watched]
        now = time.monotonic()
        finished = tracker.finished(snapshot, running, now, await read_uptimes(self._identifier, draining))
        try:
            await self._write(finished or planned_stop.stranded(snapshot, reports, self._host), snapshot)
            self._problem.reset()
        except (StoreError, RequestError) as error:
            if self._problem.changed(type(error).__name__):
                log.warning("cannot end a planned drain; retrying", reason=str(error))
        self._readiness.update(snapshot, reports, running or (), time.monotonic())

    def _tracker_from(self, snapshot: ClusterSnapshot) -> planned_stop.StopTracker:
        if self._tracker is None:
            self._tracker = planned_stop.StopTracker(self._host, snapshot.revision)
        return self._tracker

    async def _observe(self, host: str) -> tuple[ClusterSnapshot, pb.ReportSummary]:
        membership = require_cluster(self._local.membership)
        snapshot, reports = await asyncio.gather(
            self._connection.snapshot(membership, READ_SECONDS), self._reports.summary(cards_only=True)
        )
        hosts = [record.host for record in snapshot.hosts]
        if host not in hosts:
            raise NotFound(f"there is no host {host[:64]!r}; the hosts are {', '.join(hosts)}")
        return snapshot, reports

    async def _write(self, entries: Sequence[RegistryEntry], snapshot: ClusterSnapshot) -> bool:
        """Write `entries` and record their events. Return False if the registry changed since `snapshot`."""
        if entries and not await write_drains(self._connection.request_client, entries, snapshot.revision):
            return False
        for entry in entries:
            stop = entry.planned_stop
            text = f"is draining for a planned stop of {stop.host}" if stop else "ended its planned drain"
            self._events.record("card", entry.serial, text)
        return True
