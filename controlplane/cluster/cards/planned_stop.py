"""Rules for draining a host's cards before a planned stop, without I/O. All times are monotonic seconds."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace

from akv.v1 import cache_pb2 as pb

from controlplane.cluster.cards.admin import routable_slots, writable_serials
from controlplane.model.alarms import CONNECTION_LIMIT, SATURATED, SLOW, Alarm
from controlplane.model.cards import ClusterSnapshot, PlannedStop, RegistryEntry

# A planned drain ends this long after its `drain_seconds`, even if the host never stopped or never returned.
STOP_WITHIN_SECONDS = 600
# A card that still runs this long after its `drain_seconds` raises an alarm.
STOP_EXPECTED_SECONDS = 30
# A running card that is not in service after this long counts as broken. It outlasts a cached DNS record.
RETURN_SECONDS = 60.0


def start_drain(
    snapshot: ClusterSnapshot, reports: pb.ReportSummary, host: str, seconds: int
) -> list[RegistryEntry]:
    """Return the entries to write so that the host's cards drain. An operator's drains stay as they are.

    If this host has the last cards that take data, the other hosts' planned drains end instead, because their
    dialogs have nowhere to go. Stopping all hosts at once therefore does not wait.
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
    """Return the entries to write to end the host's planned drain."""
    return [_undrained(entry) for entry in planned_entries(snapshot, host)]


def stranded(snapshot: ClusterSnapshot, reports: pb.ReportSummary, host: str) -> list[RegistryEntry]:
    """Return the entries to write if the other cards failed during the host's drain, which must end."""
    entries = undo_drain(snapshot, host)
    return entries if entries and not has_receiver(snapshot, reports, host) else []


def planned_entries(snapshot: ClusterSnapshot, host: str) -> list[RegistryEntry]:
    """Return the cards that drain for a planned stop of the host."""
    return [entry for entry in snapshot.registry if entry.planned_stop and entry.planned_stop.host == host]


def drain_status(snapshot: ClusterSnapshot, reports: pb.ReportSummary, host: str) -> pb.GetHostDrainResponse:
    """Return the progress of a host's drain, and whether waiting can still save a dialog."""
    slots = [slot for slot in routable_slots(snapshot) if slot.host == host]
    serials = sorted(slot.xdp_serial for slot in slots if slot.draining)
    status = pb.GetHostDrainResponse(host=host, serials=serials)
    if serials and reports.complete:
        # Cards that drain together share their counts.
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
    """Return True if a card of another host can take the dialogs."""
    # The cards of a host that is down have unknown health and stay routable. Only the gateways know better.
    return any(
        _gateways_without(slot.xdp_serial, reports) < max(1, reports.gateways)
        for slot in routable_slots(snapshot)
        if slot.host != host and not slot.draining
    )


def _gateways_without(serial: str, reports: pb.ReportSummary) -> int:
    faults = reports.card_faults.get(serial, pb.CardFaultSummary()).gateways
    return sum(count for fault, count in faults.items() if fault not in {SLOW, SATURATED, CONNECTION_LIMIT})


def _undrained(entry: RegistryEntry) -> RegistryEntry:
    return replace(entry, draining=False, planned_stop=None)


class StopTracker:
    """Decides when planned drains end, as seen by one run of a host's cluster service.

    A host ends its own drains after a restart. Every host ends those that are overdue by its own clock, so
    that needs neither the stopped host, nor a leader, nor synchronized clocks.

    A restart can be too quick to be seen. It shows in a card's uptime, if that is less than the drain's age.
    The host that began the drain knows that age exactly, and the card's host checks too in case it has gone.

    Args:
        host: This host.
        first_revision: The etcd revision of this run's first read. Earlier drains preceded the restart.
    """

    def __init__(self, host: str, first_revision: int) -> None:
        self._host = host
        self._first_revision = first_revision
        self._first_seen: dict[RegistryEntry, float] = {}
        self._seen_stopped: set[RegistryEntry] = set()
        # The latest entry that this host wrote for each serial, and when.
        self._written: dict[str, tuple[RegistryEntry, float]] = {}

    def began(self, entries: Iterable[RegistryEntry], now: float) -> None:
        """Note entries that this host wrote, at the time just before the write."""
        self._written |= {entry.serial: (entry, now) for entry in entries}

    def watched(self, snapshot: ClusterSnapshot) -> set[str]:
        """Return the serials whose uptime `finished` should get."""
        written = dict(self._written.values())
        return {
            entry.serial
            for entry in snapshot.registry
            if entry.planned_stop is not None and (entry.planned_stop.host == self._host or entry in written)
        }

    def alarms(self, now: float) -> list[Alarm]:
        """Return an alarm for each card of this host that has drained for a stop that did not come."""
        text = f"it takes no new data, because it drains for a stop of {self._host} that has not happened"
        remedy = f"restart the card, or run clustercli drain_host -n {self._host} --undo"
        return [
            Alarm("warning", "drain-without-stop", entry.serial, text, remedy)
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
        """Return the entries to write.

        Args:
            snapshot: The cluster's records.
            running: This host's running cards, or None if they are unknown.
            now: A time before `uptimes` was read, so that a slow answer does not look like a restart.
            uptimes: Seconds by serial, of the cards that report them.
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
    """Keeps a starting host unready until its cards can receive the next host's drain.

    Attributes:
        not_ready: The reason to wait. Once it is None it stays so, because a later fault is not a rollout's.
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
            # A card that is not even listed, long after another has started, was merged or removed.
            waiting &= {card.xdp_serial for card in snapshot.cards}
        exempt = {entry.serial for entry in snapshot.registry if entry.drained_by_operator}
        writable = writable_serials(snapshot)
        for serial in set(running) - exempt:
            broken = now >= self._running_since.setdefault(serial, now) + RETURN_SECONDS
            avoided = serial in reports.drains or _gateways_without(serial, reports) > 0
            if (avoided or serial not in writable) and not broken:
                waiting.add(serial)
        self.not_ready = f"cards not yet in service: {', '.join(sorted(waiting))}" if waiting else None
