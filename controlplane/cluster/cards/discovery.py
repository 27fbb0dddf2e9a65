"""Publish this host's cards and addresses to etcd.

`plan_cards` computes the changes without I/O, and `CardDiscovery` applies them. If the card CLI
hangs, fails or prints invalid output, no card is written or removed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace

from controlplane.base.logging import ChangeDetector, get_logger
from controlplane.cluster.cards.serial_check import SerialChecker
from controlplane.cluster.cards.vacancies import Vacancies
from controlplane.cluster.etcd.connection import EtcdConnection
from controlplane.cluster.events import EventLog
from controlplane.cluster.settings import ClusterSettings
from controlplane.etcd.cluster_records import (
    IdentityConflict,
    forget_card_if_unchanged,
    register_card,
    update_host,
    write_checks,
)
from controlplane.etcd.writes import delete_card, write_card
from controlplane.health.card_cli import CardCli, CardCliError, ListedCard
from controlplane.model.alarm_names import ClusterAlarm
from controlplane.model.alarms import Alarm, change_alarm, drive_alarms
from controlplane.model.card_check import (
    CardCheck,
    IdentifyResult,
    SerialVerdict,
    find_serial_conflict,
    verify_serial,
)
from controlplane.model.cards import CardRecord, ClusterSnapshot, HostRecord, RegistryEntry
from controlplane.model.nvme import CardPath

# Maximum time a cycle waits for pending serial checks.
CHECK_SECONDS = 1.0
REMOVAL_REASON = "no longer listed by the card CLI, or it reports a different serial"

log = get_logger("discovery")


@dataclass(frozen=True, slots=True)
class CardChanges:
    """Result of `plan_cards`.

    Attributes:
        put: Card records to write.
        delete: Device names whose records to delete.
        register: Cards to add to the registry.
        errors: Problems that need an operator.
        checks: Serial check result of each listed card.
    """

    put: tuple[CardRecord, ...]
    delete: tuple[str, ...]
    register: tuple[CardRecord, ...]
    errors: tuple[str, ...]
    checks: tuple[CardCheck, ...] = ()


def to_record(host: str, card: ListedCard, serials: Mapping[str, str]) -> CardRecord:
    """Return the record of a listed card; `serials` (AWC_XDP_SERIALS) overrides its serial by device."""
    return CardRecord(
        host=host,
        device=card.device,
        xdp_serial=serials.get(card.device, card.serial),
        nqn=card.nqn,
        uuid=card.uuid,
        paths=card.paths,
        state=card.state,
    )


def advertised_paths(paths: Iterable[CardPath], settings: ClusterSettings) -> tuple[CardPath, ...]:
    """Replace the host's listen address in `paths` with its advertised address, AWC_ADDRESS."""
    advertised = (
        replace(path, traddr=settings.address) if path.traddr == settings.listen_address else path
        for path in paths
    )
    return tuple(dict.fromkeys(advertised))


def plan_cards(
    host: str,
    listed: Iterable[CardRecord],
    stored: Iterable[CardRecord],
    registry: Iterable[RegistryEntry],
    unreadable_devices: frozenset[str] = frozenset(),
    verify: Callable[[CardRecord], SerialVerdict] | None = None,
    may_register: Callable[[CardRecord], bool] = lambda _: True,
) -> CardChanges:
    """Compute the writes that bring etcd in line with the card CLI's list.

    A card whose serial or NQN conflicts with another card is reported and skipped, so the existing card stays
    in use. A stored record is deleted if the card itself reports a different serial.

    Args:
        host: This host's name.
        listed: The complete list from the card CLI. Devices missing from it are deleted.
        stored: Card records now in etcd.
        registry: Registry entries now in etcd.
        unreadable_devices: Devices with a corrupt record, which is rewritten or deleted.
        verify: Returns the result of a card's serial check.
        may_register: Returns True if a new card may be registered without a successful check.
    """
    plan = _ChangeBuilder(
        stored={record.device: record for record in stored if record.host == host},
        by_serial={entry.serial: entry for entry in registry},
        verify=verify or (lambda record: verify_serial(record, {})),
        may_register=may_register,
    )
    for record in sorted(listed, key=lambda card: (card.state != "running", card.device)):
        plan.add(record)
    delete = (plan.stored.keys() | unreadable_devices) - plan.present | plan.withdrawn
    return CardChanges(
        tuple(plan.put),
        tuple(sorted(delete)),
        tuple(plan.register),
        tuple(sorted(plan.errors)),
        tuple(sorted(plan.checks, key=lambda check: check.device)),
    )


@dataclass(slots=True)
class _ChangeBuilder:
    """Accumulates the changes for `plan_cards`, one card at a time."""

    stored: dict[str, CardRecord]
    by_serial: dict[str, RegistryEntry]
    verify: Callable[[CardRecord], SerialVerdict]
    may_register: Callable[[CardRecord], bool]
    put: list[CardRecord] = field(default_factory=list)
    register: list[CardRecord] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)
    checks: list[CardCheck] = field(default_factory=list)
    owner: dict[str, str] = field(default_factory=dict)
    present: set[str] = field(default_factory=set)
    withdrawn: set[str] = field(default_factory=set)

    def add(self, record: CardRecord) -> None:
        self.present.add(record.device)
        verdict = self.verify(record)
        problem = self._duplicate_error(record)
        if problem:
            self.errors.append(problem)
            self.checks.append(replace(verdict.check, state="duplicate", text=problem))
            return
        self.checks.append(verdict.check)
        if verdict.check.state in {"mismatch", "duplicate"}:
            self.errors.append(f"{record.device}: {verdict.check.text}")
        if verdict.check.state == "duplicate" and not self._is_written(record):
            return  # the card that was written first stays in use
        if verdict.check.state == "mismatch" and not verdict.usable:
            self._withdraw(record)
            return
        registered = record.xdp_serial in self.by_serial
        if not registered and verdict.check.state != "checked" and not self.may_register(record):
            return
        self._write(replace(record, paths=verdict.usable), registered)

    def _write(self, record: CardRecord, registered: bool) -> None:
        self.owner[record.xdp_serial] = record.device
        if not registered:
            self.register.append(record)
            self.by_serial[record.xdp_serial] = RegistryEntry(record.xdp_serial, record.nqn, record.uuid, 0)
        if self.stored.get(record.device) != record:
            self.put.append(record)

    def _withdraw(self, record: CardRecord) -> None:
        """Delete the device's stored record if it has the serial of `record`, which failed verification."""
        if self._is_written(record):
            self.withdrawn.add(record.device)

    def _is_written(self, record: CardRecord) -> bool:
        current = self.stored.get(record.device)
        return current is not None and current.xdp_serial == record.xdp_serial

    def _duplicate_error(self, record: CardRecord) -> str | None:
        serial = record.xdp_serial
        if serial in self.owner:
            device = self.owner[serial]
            return f"{record.device} and {device} both have serial {serial}; {record.device} is not used"
        entry = self.by_serial.get(serial)
        if entry is not None and entry.nqn != record.nqn:
            return (
                f"{record.device} has the registered serial {serial} but another NQN ({record.nqn}, "
                f"expected {entry.nqn}) and is not used: correct AWC_XDP_SERIALS, or run clustercli cards "
                f"forget {serial}"
            )
        other = next(
            (registered for registered in self.by_serial.values() if registered.nqn == record.nqn), None
        )
        if other is not None and other.serial != serial:
            return (
                f"{record.device} has the registered NQN {record.nqn} but another serial ({serial}, "
                f"expected {other.serial}) and is not used: correct AWC_XDP_SERIALS, or run clustercli "
                f"cards forget {other.serial}"
            )
        return None


class CardDiscovery:
    """Keeps this host's card and host records up to date."""

    def __init__(
        self,
        settings: ClusterSettings,
        connection: EtcdConnection,
        cli: CardCli,
        checker: SerialChecker,
        events: EventLog,
    ) -> None:
        self._settings = settings
        self._connection = connection
        self._cli = cli
        self._checker = checker
        self._events = events
        self._cli_state = ChangeDetector()
        self._card_errors = ChangeDetector()
        self._checks: tuple[CardCheck, ...] | None = None
        self._listed: tuple[ListedCard, ...] = ()
        self._vacancies = Vacancies(settings.host)

    def alarms(self) -> list[Alarm]:
        """Return the drive alarms from the last valid card list, and an alarm if the card CLI is failing."""
        host = self._settings.host
        alarms = [
            replace(alarm, text=f"{host}: {alarm.text}")
            for card in self._listed
            for alarm in drive_alarms(card.serial, card.drive_warnings)
        ]
        tokens = {card.unconfirmed_change for card in self._listed if card.unconfirmed_change}
        alarms += (change_alarm(host, token) for token in sorted(tokens))
        if self._cli_state.last is not None and not self._settings.witness:
            text = f"the host's card records are not updated: {self._cli_state.last}"
            alarms.append(Alarm("warning", ClusterAlarm.CARD_CLI_FAILED, host, text, "correct AWC_CARD_CLI"))
        return alarms

    async def list_cards(self) -> tuple[ListedCard, ...] | None:
        """Run the card CLI. Return None if it fails, which is logged and raises an alarm."""
        try:
            cards = await self._cli.list_cards()
        except CardCliError as error:
            if self._cli_state.changed(str(error)):
                log.warning("card CLI failed", reason=str(error), effect="card records are left unchanged")
            return None
        if self._cli_state.reset():
            log.info("card CLI recovered")
        self._listed = cards
        return cards

    async def running_serials(self) -> set[str] | None:
        """Return the serials of this host's running cards, or None if the card CLI fails."""
        cards = () if self._settings.witness else await self.list_cards()
        if cards is None:
            return None
        records = (to_record(self._settings.host, card, self._settings.xdp_serials) for card in cards)
        return {record.xdp_serial for record in records if record.state == "running"}

    async def publish(self, snapshot: ClusterSnapshot, cards: tuple[ListedCard, ...] | None) -> None:
        """Update the host's record and, unless `cards` is None, its cards. Raises StoreError."""
        own = next((record for record in snapshot.hosts if record.host == self._settings.host), None)
        if own is None or not own.enabled:
            return
        if own != self._own_record(own):
            await update_host(self._connection.client, own.host, self._own_record)
        if cards is not None:
            listed = [to_record(own.host, card, self._settings.xdp_serials) for card in cards]
            duplicates = remote_duplicates(listed, snapshot)
            self._checker.schedule([*listed, *duplicates.values()])
            await self._checker.wait_pending(min(CHECK_SECONDS, self._settings.cycle_seconds))
            undecided = self._undecided_serials(snapshot, listed, duplicates)
            decided = [record for record in listed if record.xdp_serial not in undecided]
            await self._write(self._plan(snapshot, decided, duplicates))
            await self._free_slot(snapshot)

    async def _free_slot(self, snapshot: ClusterSnapshot) -> None:
        """Unregister a card that no host has listed for a long time, if a card of this host needs a slot."""
        serial = self._vacancies.observe(snapshot)
        if serial is not None and await forget_card_if_unchanged(
            self._connection.client, serial, snapshot.revision
        ):
            reason = f"no host lists this card, and a card of {self._settings.host} has no slot"
            log.warning("card forgotten", serial=serial, reason=reason)
            self._events.record("card", serial, f"was forgotten: {reason}")

    def _undecided_serials(
        self, snapshot: ClusterSnapshot, listed: list[CardRecord], duplicates: Mapping[str, CardRecord]
    ) -> set[str]:
        """Return the serials new to this host that another host also lists, while Identify is pending.

        These cards are not published yet, because a written record is kept even if Identify then shows that
        two different cards have the serial.
        """
        written = {card.xdp_serial for card in snapshot.cards if card.host == self._settings.host}
        pending = {
            record.xdp_serial
            for record in (*listed, *duplicates.values())
            if record.state == "running" and not self._checker.has_results(record)
        }
        return (duplicates.keys() & pending) - written

    def _own_record(self, current: HostRecord | None) -> HostRecord | None:
        """Return the host record with current addresses, or None if the host has been removed."""
        if current is None or not current.enabled:
            return None
        return replace(current, witness=self._settings.witness, addresses=self._settings.addresses)

    def _plan(
        self, snapshot: ClusterSnapshot, listed: list[CardRecord], duplicates: Mapping[str, CardRecord]
    ) -> CardChanges:
        host = self._settings.host
        unreadable = {r.name for r in snapshot.unreadable if r.kind == "card" and r.host == host}
        return plan_cards(
            host,
            listed,
            snapshot.cards,
            snapshot.registry,
            frozenset(unreadable),
            lambda record: self._verify(record, duplicates.get(record.xdp_serial)),
            self._may_register,
        )

    def _verify(self, record: CardRecord, duplicate: CardRecord | None) -> SerialVerdict:
        results = self._checker.results(record)
        verdict = verify_serial(record, results)
        verdict = replace(verdict, usable=advertised_paths(verdict.usable, self._settings))
        if duplicate is None:
            return verdict
        remote_results = self._checker.results(duplicate)
        conflict = find_serial_conflict(
            record, _first_identified(results), duplicate, _first_identified(remote_results)
        )
        return (
            replace(verdict, check=replace(verdict.check, state="duplicate", text=conflict))
            if conflict
            else verdict
        )

    def _may_register(self, record: CardRecord) -> bool:
        """Allow a running card to be registered unverified after AWC_CARD_CHECK_SECONDS."""
        grace_seconds = self._settings.card_check_seconds
        return grace_seconds == 0 or (
            record.state == "running" and self._checker.pending_seconds(record) >= grace_seconds
        )

    async def _write(self, changes: CardChanges) -> None:
        client = self._connection.client
        errors = list(changes.errors)
        refused: set[str] = set()
        for card in changes.register:
            try:
                entry = await register_card(client, card.xdp_serial, card.nqn, card.uuid)
            except IdentityConflict as error:
                errors.append(str(error))
                refused.add(card.xdp_serial)
                continue
            log.info("card registered", xdp=card.device, serial=entry.serial, join_seq=entry.join_seq)
            self._events.record("card", entry.serial, f"joined as {card.device} of {card.host}")
        for card in changes.put:
            if card.xdp_serial not in refused and await write_card(client, card):
                log.info("card written", xdp=card.device, serial=card.xdp_serial, state=card.state)
        for device in changes.delete:
            if await delete_card(client, self._settings.host, device):
                log.warning("card removed", xdp=device, reason=REMOVAL_REASON)
                self._events.record(
                    "card", device, f"{device} of {self._settings.host} was removed: {REMOVAL_REASON}"
                )
        if self._card_errors.changed("; ".join(errors)) and errors:
            log.error("cards with errors", reason="; ".join(errors))
        await self._write_checks(changes.checks)

    async def _write_checks(self, checks: tuple[CardCheck, ...]) -> None:
        """Store the serial check results and record an event for each change."""
        if checks == self._checks:
            return
        for check in await write_checks(self._connection.client, self._settings.host, checks):
            alarming = check.state in {"mismatch", "duplicate"}
            log_method = log.error if alarming else log.info
            log_method(
                "card check", xdp=check.device, serial=check.xdp_serial, state=check.state, reason=check.text
            )
            outcome = f"a {check.state}" if alarming else check.state
            detail = f": {check.text}" if check.text else ""
            text = f"{check.device} of {check.host} is {outcome}{detail}"
            self._events.record("alarm" if alarming else "card", check.xdp_serial, text)
        self._checks = checks


def remote_duplicates(listed: Iterable[CardRecord], snapshot: ClusterSnapshot) -> dict[str, CardRecord]:
    """Find running cards on other enabled hosts with the same serial and NQN, keyed by serial."""
    enabled = {record.host for record in snapshot.hosts if record.enabled}
    own = {(record.xdp_serial, record.nqn): record.host for record in listed if record.state == "running"}
    return {
        card.xdp_serial: card
        for card in snapshot.cards
        if card.state == "running"
        and card.host in enabled
        and own.get((card.xdp_serial, card.nqn), card.host) != card.host
    }


def _first_identified(results: Mapping[CardPath, IdentifyResult]) -> IdentifyResult | None:
    """Return the first result that contains a serial."""
    return next((result for _, result in sorted(results.items()) if result.serial), None)
