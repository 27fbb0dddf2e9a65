"""Operator commands for cards: list them, show the slot plan, forget a card, set the card limit."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from dataclasses import replace

from akv.v1 import cluster_pb2 as pb
from controlplane.base.addresses import HostPort
from controlplane.base.backoff import Attempts
from controlplane.base.logging import get_logger
from controlplane.base.request_errors import InvalidRequest, NotFound, RequestError, Unavailable
from controlplane.cluster.etcd.connection import EtcdConnection, require_cluster
from controlplane.cluster.etcd.member_file import Membership
from controlplane.cluster.events import EventSink
from controlplane.cluster.membership.local import LocalMember
from controlplane.etcd.cluster_records import (
    forget_card_if_unchanged,
    read_checks,
    write_config_if_unchanged,
)
from controlplane.etcd.errors import OutcomeUnknown, StoreError, StoreUnavailable
from controlplane.etcd.writes import delete_card
from controlplane.model.card_check import CardCheck
from controlplane.model.cards import CardRecord, ClusterSnapshot, Health, HealthRecord, RegistryEntry
from controlplane.model.nvme import DEFAULT_CARD_LIMIT, MAX_CARD_LIMIT
from controlplane.model.observations import ActiveRecord, SnapshotIndex
from controlplane.model.slots import LAYOUT_VERSION, fingerprint, moved_slots, plan_slots

MAX_NUM_DBS = 1 << 20
# Long enough to outlast an etcd leader election.
READ_SECONDS = 3.0
WRITE_TRIES = 4

DEFAULT_NUM_DBS = 128

log = get_logger("cards")


class CardsAdmin:
    """Reads and edits the card registry. Methods raise RequestError on failure."""

    def __init__(self, local: LocalMember, connection: EtcdConnection, events: EventSink) -> None:
        self._local = local
        self._connection = connection
        self._events = events

    async def list_cards(self) -> pb.ListCardsResponse:
        """List every card that is registered or reported by a host."""
        membership = require_cluster(self._local.membership)
        try:
            snapshot, checks = await asyncio.gather(
                self._snapshot(membership), read_checks(self._connection.client, seconds=READ_SECONDS)
            )
        except StoreError as error:
            raise Unavailable(f"cannot read cards from etcd: {error}") from error
        return cards_response(membership, snapshot, checks)

    async def plan(self, num_dbs: int) -> pb.ShowPlanResponse:
        """Return the slot plan of a gateway with `num_dbs` key-space partitions. 0 selects the default."""
        if num_dbs > MAX_NUM_DBS:
            raise InvalidRequest(f"num_dbs {num_dbs} is not in 1..{MAX_NUM_DBS}")
        membership = require_cluster(self._local.membership)
        try:
            snapshot = await self._snapshot(membership)
        except StoreError as error:
            raise Unavailable(f"cannot read the slot plan from etcd: {error}") from error
        return plan_response(membership, snapshot, num_dbs or DEFAULT_NUM_DBS)

    async def forget_card(self, serial: str, even_if_listed: bool) -> pb.ForgetCardResponse:
        """Remove a card from the registry. Other cards may change slots as a result.

        Args:
            serial: The card's serial number.
            even_if_listed: Proceed even if an enabled host lists the card and will register it again.
        """
        if not serial:
            raise InvalidRequest("missing serial number: specify the card to forget")
        membership = require_cluster(self._local.membership)
        try:
            response, snapshot = await self._forget(membership, serial, even_if_listed)
            await self._drop_stale_records(snapshot, serial)
        except StoreError as error:
            raise Unavailable(f"cannot forget card {serial}: etcd: {error}; try again") from error
        log.warning(
            "card forgotten", serial=serial, slot=response.freed_slot, moved=list(response.moved_serials)
        )
        moved = f", which moves {', '.join(response.moved_serials)}" if response.moved_serials else ""
        slot = f"its slot {response.freed_slot} is free" if response.freed_slot >= 0 else "it had no slot"
        self._events.record("card", serial, f"was forgotten by an administrator: {slot}{moved}")
        return response

    async def set_card_limit(self, limit: int) -> pb.SetCardLimitResponse:
        """Set the number of cards that get a slot. No card moves or loses its slot."""
        membership = require_cluster(self._local.membership)
        try:
            before = await self._write_limit(membership, limit)
        except StoreError as error:
            raise Unavailable(f"cannot set the card limit: etcd: {error}; try again") from error
        if before.card_limit != limit:
            log.info("card limit changed", limit=limit, previous=before.card_limit)
            self._events.record("card", "limit", f"was set to {limit} by an administrator")
        return pb.SetCardLimitResponse(
            card_limit=limit, surplus_serials=plan_slots(before.registry, limit).surplus
        )

    async def _write_limit(self, membership: Membership, limit: int) -> ClusterSnapshot:
        """Write the limit with compare-and-swap, and return the snapshot from before the first attempt."""
        first: ClusterSnapshot | None = None
        async for _ in Attempts(WRITE_TRIES):
            snapshot = await self._snapshot(membership)
            first = first or snapshot
            check_card_limit(snapshot, limit)
            assert snapshot.config is not None
            config = replace(snapshot.config, card_limit=limit)
            if config == snapshot.config or await write_config_if_unchanged(
                self._connection.request_client, config, snapshot.revision
            ):
                return first
        raise StoreUnavailable("every attempt conflicted with another change or timed out")

    async def _forget(
        self, membership: Membership, serial: str, even_if_listed: bool
    ) -> tuple[pb.ForgetCardResponse, ClusterSnapshot]:
        """Delete the card's registry entry, and return the response with the last snapshot read.

        The deletion is a compare-and-swap, so that the slot moves in the response are those that happen.
        """
        unconfirmed: pb.ForgetCardResponse | None = None
        async for _ in Attempts(WRITE_TRIES):
            snapshot = await self._snapshot(membership)
            if unconfirmed is not None and not _is_registered(snapshot, serial):
                return unconfirmed, snapshot
            response = _plan_forget(membership, snapshot, serial, even_if_listed)
            try:
                if await forget_card_if_unchanged(self._connection.request_client, serial, snapshot.revision):
                    return response, snapshot
            except OutcomeUnknown:
                unconfirmed = response
        raise StoreUnavailable("every attempt conflicted with another change or timed out")

    async def _drop_stale_records(self, snapshot: ClusterSnapshot, serial: str) -> None:
        """Delete the card's records under disabled hosts, which no longer maintain them."""
        enabled = {record.host for record in snapshot.hosts if record.enabled}
        for card in snapshot.cards:
            if card.xdp_serial == serial and card.host not in enabled:
                await delete_card(self._connection.request_client, card.host, card.device)

    async def _snapshot(self, membership: Membership) -> ClusterSnapshot:
        return await self._connection.snapshot(membership, READ_SECONDS)


def check_card_limit(snapshot: ClusterSnapshot, limit: int) -> None:
    """Raise RequestError if the limit is out of range, or so low that a card would lose its slot."""
    if not DEFAULT_CARD_LIMIT <= limit <= MAX_CARD_LIMIT:
        raise InvalidRequest(f"the card limit {limit} is not in {DEFAULT_CARD_LIMIT}..{MAX_CARD_LIMIT}")
    # Unreadable registry entries count as cards, because gateways keep their slots.
    registered = len(snapshot.registry) + sum(record.kind == "registry" for record in snapshot.unreadable)
    if limit < min(registered, snapshot.card_limit):
        raise RequestError(
            f"cannot lower the card limit to {limit}: {registered} cards are registered, and some would lose "
            f"their slots; retire {registered - limit} first (clustercli cards drain, then cards forget)"
        )


def _is_registered(snapshot: ClusterSnapshot, serial: str) -> bool:
    """Return True if the registry has an entry for the serial, even an unreadable one."""
    damaged = {record.name for record in snapshot.unreadable if record.kind == "registry"}
    return serial in damaged or any(entry.serial == serial for entry in snapshot.registry)


def _plan_forget(
    membership: Membership, snapshot: ClusterSnapshot, serial: str, even_if_listed: bool
) -> pb.ForgetCardResponse:
    """Compute the effect of forgetting a card.

    Raises:
        RequestError: The card is unknown, or an enabled host lists it and `even_if_listed` is False.
    """
    entry = next((entry for entry in snapshot.registry if entry.serial == serial), None)
    if not _is_registered(snapshot, serial):
        serials = ", ".join(sorted(entry.serial for entry in snapshot.registry)) or "none"
        raise NotFound(
            f"there is no card {serial[:40]!r} in cluster {membership.cluster_name}; its cards are {serials}"
        )
    locations = card_locations(snapshot, serial)
    if locations and not even_if_listed:
        raise RequestError(
            f"card {serial} is listed by {', '.join(locations)} and would be registered again: remove it "
            "from the card CLI's list, remove its host, or pass --even-if-listed"
        )
    before = plan_slots(snapshot.registry, snapshot.card_limit)
    after = plan_slots((other for other in snapshot.registry if other.serial != serial), snapshot.card_limit)
    slot = before.slot_of(serial)
    return pb.ForgetCardResponse(
        xdp_serial=serial,
        nqn=entry.nqn if entry is not None else "",
        freed_slot=slot if slot is not None else -1,
        moved_serials=moved_slots(before, after),
        fingerprint=fingerprint(LAYOUT_VERSION, DEFAULT_NUM_DBS, after.slots),
    )


def card_locations(snapshot: ClusterSnapshot, serial: str) -> list[str]:
    """Return the card's devices on enabled hosts, for example ["host-1 xdp0"]."""
    enabled = _enabled_hosts(snapshot)
    return sorted(
        f"{card.host} {card.device}"
        for card in snapshot.cards
        if card.xdp_serial == serial and card.host in enabled
    )


def card_problems(snapshot: ClusterSnapshot, checks: Iterable[CardCheck]) -> list[str]:
    """Describe each serial mismatch or duplicate on an enabled host."""
    enabled = _enabled_hosts(snapshot)
    return sorted(
        f"{check.host} {check.device} ({check.xdp_serial}): {check.state}: {check.text}"
        for check in checks
        if check.host in enabled and check.state in {"mismatch", "duplicate"}
    )


def cards_response(
    membership: Membership, snapshot: ClusterSnapshot, checks: Iterable[CardCheck]
) -> pb.ListCardsResponse:
    """List registered cards in join order, followed by unregistered cards."""
    enabled = _enabled_hosts(snapshot)
    unmatched_checks = {(check.host, check.device): check for check in checks if check.host in enabled}
    plan = plan_slots(snapshot.registry, snapshot.card_limit)
    health = _health_by_device(snapshot)
    locations: dict[str, list[pb.CardPlace]] = {}
    nqns: dict[str, str] = {}
    for card in sorted(snapshot.cards, key=lambda card: (card.host, card.device)):
        check = unmatched_checks.get((card.host, card.device))
        if check is not None and check.xdp_serial == card.xdp_serial:
            unmatched_checks.pop((card.host, card.device))
        else:
            check = None
        nqns.setdefault(card.xdp_serial, card.nqn)
        location = _location(card, health.get((card.host, card.device)), check, card.host in enabled)
        locations.setdefault(card.xdp_serial, []).append(location)
    for check in sorted(unmatched_checks.values(), key=lambda check: (check.host, check.device)):
        nqns.setdefault(check.xdp_serial, check.nqn)
        locations.setdefault(check.xdp_serial, []).append(_rejected_location(check))
    registry = sorted(snapshot.registry, key=lambda entry: (entry.join_seq, entry.serial))
    registered = {entry.serial for entry in registry}
    unregistered = [RegistryEntry(s, nqns[s], "", 0) for s in sorted(locations.keys() - registered)]
    cards = [
        pb.RegisteredCard(
            xdp_serial=entry.serial,
            nqn=entry.nqn,
            join_seq=entry.join_seq,
            slot=slot if (slot := plan.slot_of(entry.serial)) is not None else -1,
            draining=entry.draining,
            places=locations.get(entry.serial, []),
        )
        for entry in [*registry, *unregistered]
    ]
    return pb.ListCardsResponse(
        cluster_uuid=membership.cluster_uuid,
        cluster_name=membership.cluster_name,
        fingerprint=fingerprint(LAYOUT_VERSION, DEFAULT_NUM_DBS, plan.slots),
        cards=cards,
        card_limit=snapshot.card_limit,
    )


def plan_response(membership: Membership, snapshot: ClusterSnapshot, num_dbs: int) -> pb.ShowPlanResponse:
    """Build the ShowPlan response, which shows for each slot whether gateways may use its card."""
    plan = plan_slots(snapshot.registry, snapshot.card_limit)
    entries = {entry.serial: entry for entry in snapshot.registry}
    slots = [_slot(slot, entries[serial], snapshot) for slot, serial in plan.slots.items()]
    return pb.ShowPlanResponse(
        cluster_uuid=membership.cluster_uuid,
        cluster_name=membership.cluster_name,
        fingerprint=fingerprint(LAYOUT_VERSION, num_dbs, plan.slots),
        num_dbs=num_dbs,
        layout_version=LAYOUT_VERSION,
        slots=slots,
        surplus_serials=plan.surplus,
        card_limit=snapshot.card_limit,
    )


def writable_serials(snapshot: ClusterSnapshot) -> set[str]:
    """Return the serials of the cards on which gateways may place new data."""
    return {slot.xdp_serial for slot in routable_slots(snapshot) if not slot.draining}


def routable_slots(snapshot: ClusterSnapshot) -> list[pb.PlanSlot]:
    """Return the slots whose cards gateways may read from."""
    entries = {entry.serial: entry for entry in snapshot.registry}
    plan = plan_slots(snapshot.registry, snapshot.card_limit)
    slots = (_slot(slot, entries[serial], snapshot) for slot, serial in plan.slots.items())
    return [slot for slot in slots if slot.routable]


def _slot(slot: int, entry: RegistryEntry, snapshot: ClusterSnapshot) -> pb.PlanSlot:
    plan_slot = pb.PlanSlot(
        slot=slot,
        xdp_serial=entry.serial,
        nqn=entry.nqn,
        join_seq=entry.join_seq,
        draining=entry.draining,
        health_xdp=int(Health.UNKNOWN),
    )
    enabled = _enabled_hosts(snapshot)
    card = SnapshotIndex(snapshot).find(entry, ActiveRecord()).record
    if card is None:
        plan_slot.reason = "no host lists it"
        return plan_slot
    stored = _health_by_device(snapshot).get((card.host, card.device))
    health = stored if stored is not None and stored.xdp_serial == card.xdp_serial else None
    plan_slot.host = card.host
    plan_slot.health_xdp = int(health.health_xdp) if health is not None else int(Health.UNKNOWN)
    reason = _unroutable_reason(card, health, card.host in enabled)
    plan_slot.routable = reason is None
    plan_slot.reason = reason or ""
    return plan_slot


def _unroutable_reason(card: CardRecord, health: HealthRecord | None, enabled: bool) -> str | None:
    """Return the reason gateways must avoid the card, or None if it is routable."""
    if not enabled:
        return f"its host {card.host} is disabled"
    if card.state != "running":
        return f"host {card.host} reports it as {card.state}"
    if health is None:
        return None
    effective = health.last_known if health.health_xdp is Health.UNKNOWN else health.health_xdp
    return health.reason if effective is Health.SICK else None


def _location(
    card: CardRecord, health: HealthRecord | None, check: CardCheck | None, enabled: bool
) -> pb.CardPlace:
    card_health = health if health is not None and health.xdp_serial == card.xdp_serial else None
    return pb.CardPlace(
        host=card.host,
        device=card.device,
        addresses=[f"{p.transport}:{HostPort(p.traddr, int(p.trsvcid))}" for p in card.paths],
        state=card.state if enabled else "disabled",
        health_xdp=int(card_health.health_xdp if card_health is not None else Health.UNKNOWN),
        reason=card_health.reason if card_health is not None else "",
        check=check.state if check is not None else "unchecked",
        check_text=check.text if check is not None else "not yet checked by its host",
        in_use=True,
    )


def _rejected_location(check: CardCheck) -> pb.CardPlace:
    return pb.CardPlace(
        host=check.host,
        device=check.device,
        health_xdp=int(Health.UNKNOWN),
        check=check.state,
        check_text=check.text,
        in_use=False,
    )


def _enabled_hosts(snapshot: ClusterSnapshot) -> set[str]:
    return {record.host for record in snapshot.hosts if record.enabled}


def _health_by_device(snapshot: ClusterSnapshot) -> dict[tuple[str, str], HealthRecord]:
    return {(record.host, record.device): record for record in snapshot.health}
