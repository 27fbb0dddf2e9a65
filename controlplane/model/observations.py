"""Selects the card record and health record that apply to each registered card."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass

from controlplane.model.cards import CardRecord, ClusterSnapshot, Health, RegistryEntry
from controlplane.model.debounce import Observation
from controlplane.model.nvme import CardPath

# Host and device name (xdpN).
Location = tuple[str, str]


@dataclass(frozen=True, slots=True)
class ActiveRecord:
    """The card record that the gateway currently uses.

    Attributes:
        location: None after a restart, because plans do not include a card's host and device.
        uuid: The latest UUID of the card's NVMe namespace. Some cards generate a new UUID at every start.
    """

    location: Location | None = None
    paths: tuple[CardPath, ...] = ()
    uuid: str = ""


@dataclass(frozen=True, slots=True)
class CardLookup:
    """An observation, the record it came from (if any), and messages about conflicting records."""

    observation: Observation
    record: CardRecord | None = None
    problems: tuple[str, ...] = ()


class SnapshotIndex:
    """A snapshot indexed by card serial."""

    def __init__(self, snapshot: ClusterSnapshot) -> None:
        self._by_serial: dict[str, list[CardRecord]] = defaultdict(list)
        for record in snapshot.cards:
            self._by_serial[record.xdp_serial].append(record)
        self._health = {(record.host, record.device): record for record in snapshot.health}
        self._enabled = {record.host: record.enabled for record in snapshot.hosts}
        unreadable = snapshot.unreadable
        self.unreadable_serials = frozenset(r.name for r in unreadable if r.kind == "registry")
        self._unreadable_cards = frozenset((r.host, r.name) for r in unreadable if r.kind == "card")
        self._unreadable_hosts = frozenset(r.host for r in unreadable if r.kind == "node")

    def find(self, entry: RegistryEntry, in_use: ActiveRecord) -> CardLookup:
        """Look up a registered card.

        The choice among several matching records depends only on the snapshot, so all gateways choose the
        same record regardless of their history.

        Args:
            entry: The card in the registry.
            in_use: The record that the caller currently uses. If the snapshot has no record of the card,
                `in_use.location` distinguishes an absent card from a card whose record is unreadable.
        """
        records = self._by_serial.get(entry.serial, [])
        matching = [record for record in records if record.nqn == entry.nqn]
        problems = [_nqn_mismatch_message(entry, record) for record in records if record.nqn != entry.nqn]
        running = [
            record for record in matching if record.state == "running" and self._host_enabled(record.host)
        ]
        candidates = running or matching
        if not candidates:
            return CardLookup(self._missing(in_use), None, tuple(problems))
        chosen = min(candidates, key=self._rank)
        if len(running) > 1:
            problems.append(_duplicate_message(chosen, running))
        return CardLookup(self._observe(chosen), chosen, tuple(problems))

    def _rank(self, record: CardRecord) -> tuple[bool, int, str, str]:
        """Sort key that prefers records on enabled hosts, and then the oldest record."""
        return not self._host_enabled(record.host), record.create_revision, record.host, record.device

    def _host_enabled(self, host: str) -> bool:
        """Return the host's enabled flag. A host without a node record counts as enabled."""
        return self._enabled.get(host, True)

    def _missing(self, in_use: ActiveRecord) -> Observation:
        """Report a card without a record as absent, or as unknown if its record may be unreadable."""
        location = in_use.location
        unknown = bool(self._unreadable_cards) if location is None else location in self._unreadable_cards
        return Observation(present=None if unknown else False, enabled=None)

    def _observe(self, record: CardRecord) -> Observation:
        enabled = None if record.host in self._unreadable_hosts else self._host_enabled(record.host)
        health = self._health.get((record.host, record.device))
        if health is None or health.xdp_serial != record.xdp_serial:
            return Observation(bool(record.paths), enabled)
        last_known = health.last_known if health.health_xdp is Health.UNKNOWN else health.health_xdp
        return Observation(bool(record.paths), enabled, health.health_xdp, last_known)


def _nqn_mismatch_message(entry: RegistryEntry, record: CardRecord) -> str:
    return (
        f"serial {entry.serial} is registered for {entry.nqn}, but {record.host} {record.device} reports "
        f"the same serial for {record.nqn}: that device is not connected"
    )


def _duplicate_message(chosen: CardRecord, records: Iterable[CardRecord]) -> str:
    locations = ", ".join(sorted(f"{record.host} {record.device}" for record in records))
    return f"serial {chosen.xdp_serial} is at {locations}: only {chosen.host} {chosen.device} is connected"
