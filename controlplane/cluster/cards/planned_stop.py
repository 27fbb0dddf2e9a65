"""Rules for draining a host's cards before a planned stop, without I/O. All times are monotonic seconds."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace

from akv.v1 import cache_pb2 as pb
from controlplane.cluster.cards.admin import routable_slots, writable_serials
from controlplane.model.alarm_names import ClusterAlarm
from controlplane.model.alarms import CONNECTION_LIMIT, SATURATED, SLOW, Alarm
from controlplane.model.cards import ClusterSnapshot, PlannedStop, RegistryEntry

# A planned drain expires this long after its `drain_seconds`, even if the host never stopped or restarted.
STOP_WITHIN_SECONDS = 600
# An alarm is raised if a card is still running this long after the `drain_seconds` of its planned drain.
STOP_EXPECTED_SECONDS = 30
# A running card that is not in service after this long counts as broken, and no longer delays the host's
# readiness. The timeout is long enough for a cached DNS record to expire.
RETURN_SECONDS = 60.0


def start_drain(
    snapshot: ClusterSnapshot, reports: pb.ReportSummary, host: str, seconds: int
) -> list[RegistryEntry]:
    """Return the registry entries to write to drain the host's cards for a stop in `seconds`.

    Cards that an operator drained with `cards drain` are left unchanged. If no other host has a card that
    accepts data, the entries cancel all planned drains instead, because no card could receive the dialogs.
    Stopping all hosts at once therefore does not wait for a drain.
    """
    if not has_receiver(snapshot, reports, host):
        return [_undrained(entry) for entry in snapshot.registry if entry.planned_stop is not None]
    serials = {slot.xdp_serial for slot in routable_slots(snapshot) if slot.host == host}
    stop = PlannedStop(host, snapshot.revision, seconds)
    return [
        replace(entry, draining=True, planned_stop=stop)
        for entry in snapshot.registry
        if entry.serial in serials and not entry.drained_by_operator
    ]


def undo_drain(snapshot: ClusterSnapshot, host: str) -> list[RegistryEntry]:
    """Return the registry entries to write to cancel the host's planned drain."""
    return [_undrained(entry) for entry in planned_entries(snapshot, host)]


def stranded(snapshot: ClusterSnapshot, reports: pb.ReportSummary, host: str) -> list[RegistryEntry]:
    """Return the registry entries that cancel the host's drain if no card can receive its dialogs now."""
    entries = undo_drain(snapshot, host)
    return entries if entries and not has_receiver(snapshot, reports, host) else []


def planned_entries(snapshot: ClusterSnapshot, host: str) -> list[RegistryEntry]:
    """Return the registry entries of the cards that are draining for a planned stop of the host."""
    return [entry for entry in snapshot.registry if entry.planned_stop and entry.planned_stop.host == host]


def drain_status(snapshot: ClusterSnapshot, reports: pb.ReportSummary, host: str) -> pb.GetHostDrainResponse:
    """Return the progress and state of a host's drain. Waiting is useful only in the state DRAINING."""
    slots = [slot for slot in routable_slots(snapshot) if slot.host == host]
    serials = sorted(slot.xdp_serial for slot in slots if slot.draining)
    status = pb.GetHostDrainResponse(host=host, serials=serials)
    if serials and reports.complete:
        # A gateway reports one set of counters for all draining cards, so any serial gives the progress.
        status.progress.CopyFrom(reports.drains.get(serials[0], pb.DrainSummary()).progress)
    if not slots:
        status.state = pb.HOST_DRAIN_STATE_NO_CARDS
    elif not has_receiver(snapshot, reports, host):
        status.state = pb.HOST_DRAIN_STATE_NO_RECEIVER
    elif len(serials) < len(slots) and not planned_entries(snapshot, host):
        status.state = pb.HOST_DRAIN_STATE_NOT_DRAINING
    elif reports.complete and not reports.busy_gateways and not status.progress.copies_pending:
        status.state = pb.HOST_DRAIN_STATE_IDLE
    else:
        status.state = pb.HOST_DRAIN_STATE_DRAINING
    return status


def has_receiver(snapshot: ClusterSnapshot, reports: pb.ReportSummary, host: str) -> bool:
    """Return True if a card of another host can receive the dialogs from the cards of `host`."""
    # Also require that some gateway can use the card. The cards of a host that is down have unknown health
    # and stay routable, so only the gateways' reports show that they are unreachable.
    return any(
        _gateways_without(slot.xdp_serial, reports) < max(1, reports.gateways)
        for slot in routable_slots(snapshot)
        if slot.host != host and not slot.draining
    )


def _gateways_without(serial: str, reports: pb.ReportSummary) -> int:
    """Return the number of gateways that report a fault of the card other than overload."""
    faults = reports.card_faults.get(serial, pb.CardFaultSummary()).gateways
    return sum(count for fault, count in faults.items() if fault not in {SLOW, SATURATED, CONNECTION_LIMIT})


def _undrained(entry: RegistryEntry) -> RegistryEntry:
    return replace(entry, draining=False, planned_stop=None)


class StopTracker:
    """Decides when planned drains are finished. The state lasts until the cluster service exits.

    A host completes its own drains after a restart. In addition, every host expires any drain that is overdue
    by its own clock, so expiry needs neither the stopped host, nor a leader, nor synchronized clocks.

    A card may restart too quickly for polling to see it stopped, so an uptime below the drain's age also
    counts as a restart. The host that started the drain checks the uptime, because it has the exact age. The
    card's own host also checks, in case the host that started the drain is down.

    Args:
        host: This host's name.
        first_revision: The etcd revision of this process's first read. A drain with a lower revision started
            before the service restarted.
    """

    def __init__(self, host: str, first_revision: int) -> None:
        self._host = host
        self._first_revision = first_revision
        self._first_seen: dict[RegistryEntry, float] = {}
        self._seen_stopped: set[RegistryEntry] = set()
        # The latest registry entry that this host wrote for each serial, with the time of the write.
        self._written: dict[str, tuple[RegistryEntry, float]] = {}

    def began(self, entries: Iterable[RegistryEntry], now: float) -> None:
        """Record registry entries that this host wrote. `now` is the time just before the write."""
        self._written |= {entry.serial: (entry, now) for entry in entries}

    def watched(self, snapshot: ClusterSnapshot) -> set[str]:
        """Return the serials of the cards whose uptimes the caller should pass to `finished`."""
        written = dict(self._written.values())
        return {
            entry.serial
            for entry in snapshot.registry
            if entry.planned_stop is not None and (entry.planned_stop.host == self._host or entry in written)
        }

    def alarms(self, now: float) -> list[Alarm]:
        """Return an alarm for each card of this host that is draining for a stop that is overdue."""
        text = f"the card takes no new data: it is draining for a stop of {self._host} that has not happened"
        remedy = f"restart the card, or run clustercli drain_host -n {self._host} --undo"
        return [
            Alarm("warning", ClusterAlarm.DRAIN_WITHOUT_STOP, entry.serial, text, remedy)
            for entry, since in self._first_seen.items()
            if (stop := entry.planned_stop) is not None
            and stop.host == self._host
            and entry not in self._seen_stopped
            and now >= since + stop.drain_seconds + STOP_EXPECTED_SECONDS
        ]

    def finished(
        self,
        snapshot: ClusterSnapshot,
        running: Collection[str] | None,
        now: float,
        uptimes: Mapping[str, float] | None = None,
    ) -> list[RegistryEntry]:
        """Return the registry entries that clear each drain that has expired or whose card has restarted.

        Args:
            snapshot: The cluster's records.
            running: Serials of this host's running cards, or None if unknown.
            now: A time before `uptimes` was read, so that a slow response does not look like a restart.
            uptimes: Uptime in seconds by serial, for the cards that report an uptime.
        """
        stops = {entry: entry.planned_stop for entry in snapshot.registry if entry.planned_stop is not None}
        known = self._first_seen | dict(self._written.values())
        self._first_seen = {entry: known.get(entry, now) for entry in stops}
        self._seen_stopped.intersection_update(stops)
        finished = []
        for entry, stop in stops.items():
            age = now - self._first_seen[entry]
            restarted = (uptimes or {}).get(entry.serial, math.inf) < age
            if restarted or age >= stop.drain_seconds + STOP_WITHIN_SECONDS:
                finished.append(entry)
            elif stop.host != self._host or running is None:
                continue
            elif entry.serial not in running:
                self._seen_stopped.add(entry)
            elif stop.revision < self._first_revision or entry in self._seen_stopped:
                finished.append(entry)
        return [_undrained(entry) for entry in finished]


class CardReadiness:
    """Keeps a starting host unready until its cards can receive dialogs from the next host of a rollout.

    Attributes:
        not_ready: The reason that the host is not ready. Once None, the value stays None, because later card
            faults are unrelated to the rollout.
    """

    def __init__(self, host: str) -> None:
        self._host = host
        self._running_since: dict[str, float] = {}
        self.not_ready: str | None = "its cards have not been checked yet"

    def update(
        self, snapshot: ClusterSnapshot, reports: pb.ReportSummary, running: Collection[str], now: float
    ) -> None:
        """Apply one observation. `running` has the serials of this host's running cards."""
        if self.not_ready is None:
            return
        waiting = {entry.serial for entry in planned_entries(snapshot, self._host)}
        if any(now >= since + RETURN_SECONDS for since in self._running_since.values()):
            # Stop waiting for cards that are still unlisted RETURN_SECONDS after another card of this host
            # started. Such a card was removed, or merged into another card.
            waiting &= {card.xdp_serial for card in snapshot.cards}
        exempt = {entry.serial for entry in snapshot.registry if entry.drained_by_operator}
        writable = writable_serials(snapshot)
        for serial in set(running) - exempt:
            broken = now >= self._running_since.setdefault(serial, now) + RETURN_SECONDS
            avoided = serial in reports.drains or _gateways_without(serial, reports) > 0
            if (avoided or serial not in writable) and not broken:
                waiting.add(serial)
        self.not_ready = f"cards not yet in service: {', '.join(sorted(waiting))}" if waiting else None
