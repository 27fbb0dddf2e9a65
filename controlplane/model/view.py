"""State machine that turns cluster snapshots and read failures into plans and log events.

The state machine does no I/O. Its caller, `controlplane.gateway`, passes in the snapshots and the time.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from controlplane.model.cards import ClusterSnapshot, RegistryEntry
from controlplane.model.debounce import (
    CardState,
    DebouncedRegistry,
    PollGate,
    PollLimits,
    first_state,
    next_state,
)
from controlplane.model.generations import GenerationTable, provisional_table
from controlplane.model.nvme import MAX_CARD_LIMIT, is_uuid
from controlplane.model.observations import ActiveRecord, SnapshotIndex
from controlplane.model.plan import Event, GatewayPlan, PlannedCard, plan_events
from controlplane.model.slots import moved_slots, plan_slots


class ClusterIdentity:
    """Rejects snapshots from a wiped, outdated or different cluster, which would otherwise remove cards.

    The first valid snapshot pins the cluster UUID: later snapshots must have the same UUID, and their etcd
    revision must never decrease. A restore or recovery of etcd advances the revision, so the restored data is
    accepted. From then on, etcd members that missed the restore are rejected for their lower revision.
    """

    def __init__(self, uuid: str | None) -> None:
        self.uuid = uuid
        self.revision = 0

    def admit(self, snapshot: ClusterSnapshot) -> str | None:
        """Accept a snapshot and return None, or return the reason for rejecting it."""
        reason = self._check_snapshot(snapshot)
        if reason is None and snapshot.config is not None:
            self.uuid = snapshot.config.uuid
            self.revision = snapshot.revision
        return reason

    def _check_snapshot(self, snapshot: ClusterSnapshot) -> str | None:
        if snapshot.config is None or not snapshot.config.uuid:
            return "its etcd has no readable cluster configuration (a new or a wiped host)"
        reason = self.check_uuid(snapshot.config.uuid)
        if reason is None and snapshot.revision < self.revision:
            return f"its revision {snapshot.revision} is behind {self.revision}, which was seen before"
        return reason

    def check_uuid(self, uuid: str) -> str | None:
        """Return the reason for rejecting a cluster UUID, or None if it is acceptable."""
        if not uuid:
            return "it belongs to no cluster"
        if not is_uuid(uuid) or uuid != uuid.lower():
            return f"its cluster ID {uuid[:80]!r} is not a UUID"
        if self.uuid is not None and uuid != self.uuid:
            return f"it belongs to cluster {uuid}, not to {self.uuid} (set accept_cluster_uuid to switch)"
        return None


@dataclass(frozen=True, slots=True)
class Decision:
    """Result of one read.

    Attributes:
        events: Entries to log.
        changed: True if the plan changed.
        stale: The reason the read was discarded, or None if it was applied.
    """

    events: tuple[Event, ...] = ()
    changed: bool = False
    stale: str | None = None


@dataclass(frozen=True, slots=True)
class _TrackedCard:
    state: CardState
    in_use: ActiveRecord


class GatewayView:
    """The cluster as one gateway sees it. Not thread-safe. All times are monotonic seconds.

    Args:
        limits: The poll interval, and the numbers of sick or absent polls that take a card out of service.
        num_dbs: Partitions of a card's key space, for the plan.
        pinned_uuid: The only cluster to accept. If None, the UUID of the first valid snapshot is pinned.

    Attributes:
        plan: The current plan, or None before `adopt` or the first successful read.
        snapshot: The latest snapshot that was accepted, or None.
        stale: The reason that the latest read was discarded, or None.
        slots_moved: The number of times that a card has changed its slot.
        problems: Messages about the latest snapshot's invalid or conflicting records.
        surplus: Serials of the cards beyond the limit, which have no slot.
    """

    def __init__(self, limits: PollLimits, num_dbs: int, pinned_uuid: str | None = None) -> None:
        self.plan: GatewayPlan | None = None
        self.snapshot: ClusterSnapshot | None = None
        self.stale: str | None = None
        self.slots_moved = 0
        self.problems: tuple[str, ...] = ()
        self.surplus: tuple[str, ...] = ()
        self._limits = limits
        self._num_dbs = num_dbs
        self._identity = ClusterIdentity(pinned_uuid)
        self._gate = PollGate(limits.interval)
        self._registry = DebouncedRegistry(limits.absent_polls)
        self._cards: dict[str, _TrackedCard] = {}
        self._stale_since = 0.0
        # The generations from the previous read. `adopt` does not set this field, because a saved plan may
        # predate a clear.
        self._known_generations: GenerationTable | None = None

    @property
    def cluster_uuid(self) -> str | None:
        """UUID of the only cluster whose snapshots are accepted, or None if no cluster is known yet."""
        return self._identity.uuid

    def check_uuid(self, uuid: str) -> str | None:
        """Return the reason for rejecting a cluster UUID, or None if it is acceptable."""
        return self._identity.check_uuid(uuid)

    def adopt(self, plan: GatewayPlan) -> None:
        """Restore state from the dataplane's plan after a restart.

        Must be called before the first read. A plan that does not belong to the pinned cluster is ignored.
        """
        if self._identity.uuid not in (None, plan.cluster_uuid):
            return
        self._identity.uuid = plan.cluster_uuid
        self.plan = plan
        # Plans omit the join order. Use join_seq 0, which sorts these cards before all registered cards,
        # until the registry supplies the real value.
        self._registry.seed(
            RegistryEntry(card.serial, card.nqn, card.uuid, 0, card.draining) for card in plan.cards
        )
        self._cards = {
            card.serial: _TrackedCard(
                CardState.from_reason(card.reason), ActiveRecord(None, card.paths, card.uuid)
            )
            for card in plan.cards
        }

    def failed(self, reason: str, now: float) -> Decision:
        """Record a failed read. The plan stays unchanged.

        Returns:
            A stale decision. Only the first of consecutive failures has an event to log.
        """
        if self.stale is not None:
            self.stale = reason
            return Decision(stale=reason)
        self.stale = reason
        self._stale_since = now
        event = self._with_fingerprint(Event("Cluster stale", "warning", {"why": reason}))
        return Decision((event,), stale=reason)

    def observe(self, snapshot: ClusterSnapshot, now: float, is_poll: bool) -> Decision:
        """Apply a snapshot.

        Args:
            snapshot: Validated records from `store.snapshot`.
            now: Start time of the read.
            is_poll: False for an early read triggered by a watch event.

        Returns:
            The events to log, and whether `plan` changed. A snapshot of another cluster, or of an older
            revision, counts as a failed read.
        """
        refusal = self._identity.admit(snapshot)
        if refusal is not None:
            return self.failed(refusal, now)
        self.snapshot = snapshot
        events = self._clear_stale(now)
        before = self.plan
        self.plan, problems = self._next_plan(snapshot, self._gate.counts(now, is_poll))
        if self.plan != before:
            events += plan_events(before, self.plan)
        if before is not None:
            self.slots_moved += len(moved_slots(before.slot_plan, self.plan.slot_plan))
        events += self._problem_events((*snapshot.problems, *problems))
        return Decision(tuple(map(self._with_fingerprint, events)), self.plan != before)

    def _clear_stale(self, now: float) -> list[Event]:
        if self.stale is None:
            return []
        fields = {"was": self.stale, "seconds": round(now - self._stale_since, 3)}
        self.stale = None
        return [Event("Cluster answered again", fields=fields)]

    def _next_plan(self, snapshot: ClusterSnapshot, counts: bool) -> tuple[GatewayPlan, list[str]]:
        index = SnapshotIndex(snapshot)
        entries = self._registry.update(snapshot.registry, index.unreadable_serials, counts)
        problems: list[str] = []
        cards: dict[str, _TrackedCard] = {}
        for entry in entries:
            cards[entry.serial], conflicts = self._next_card(entry, index, counts)
            problems += conflicts
        self._cards = cards
        limit = snapshot.card_limit
        # A card that was removed from the registry keeps its slot for a few polls. If the card limit was also
        # lowered, delay the new limit, so that the removed card does not displace a registered card.
        if self.plan is not None and len(entries) > len(snapshot.registry):
            limit = max(limit, len(self.plan.cards))
        slots = plan_slots(entries, limit)
        self.surplus = slots.surplus
        problems += [
            f"card {serial} joined after {limit} others: it has no slot and is not used; forget a card, or "
            f"allow up to {MAX_CARD_LIMIT} with `clustercli cards limit`"
            for serial in slots.surplus
        ]
        by_serial = {entry.serial: entry for entry in entries}
        planned = tuple(
            _planned(slot, by_serial[serial], cards[serial]) for slot, serial in slots.slots.items()
        )
        generations = self._next_generations(snapshot)
        plan = GatewayPlan(self._identity.uuid or "", self._num_dbs, planned, generations=generations)
        return plan, problems

    def _next_generations(self, snapshot: ClusterSnapshot) -> GenerationTable:
        table = snapshot.generations
        if not snapshot.generations_verified:
            table = provisional_table(table, self._known_generations, snapshot.etcd_cluster_id)
        # After a restore of etcd, a gateway that was already running also records the result of
        # `provisional_table`, so that a second restore cannot undo a clear made between the two restores.
        if snapshot.generations_verified or self._known_generations is not None:
            self._known_generations = table
        # Keep the current table if only its revision differs. Otherwise every write to etcd would produce a
        # new plan.
        current = self.plan.generations if self.plan is not None else None
        return current if current and current == replace(table, revision=current.revision) else table

    def _next_card(
        self, entry: RegistryEntry, index: SnapshotIndex, counts: bool
    ) -> tuple[_TrackedCard, tuple[str, ...]]:
        known = self._cards.get(entry.serial)
        in_use = known.in_use if known else ActiveRecord()
        lookup = index.find(entry, in_use)
        if known is None:
            state = first_state(lookup.observation)
        else:
            state = next_state(known.state, lookup.observation, counts, self._limits)
        record = lookup.record
        if record is not None and record.paths:
            in_use = ActiveRecord((record.host, record.device), record.paths, record.uuid)
        return _TrackedCard(state, in_use), lookup.problems

    def _problem_events(self, problems: tuple[str, ...]) -> list[Event]:
        """Return a log event for each problem that has appeared or disappeared since the previous read."""
        before = self.problems
        self.problems = tuple(dict.fromkeys(problems))
        new = [Event("Cluster problem", "error", {"problem": p}) for p in self.problems if p not in before]
        return new + [
            Event("Cluster problem solved", fields={"problem": p}) for p in before if p not in self.problems
        ]

    def _with_fingerprint(self, event: Event) -> Event:
        if self.plan is None:
            return event
        return replace(event, fields={**event.fields, "fingerprint": self.plan.fingerprint})


def _planned(slot: int, entry: RegistryEntry, card: _TrackedCard) -> PlannedCard:
    """Build a card's entry in the plan.

    A sick card keeps its paths and stays connected. A card that is absent or on a disabled host gets no
    paths, so the dataplane disconnects it.
    """
    paths = card.in_use.paths if card.state.present and card.state.enabled else ()
    uuid = card.in_use.uuid if card.in_use.paths else entry.uuid
    return PlannedCard(slot, entry.serial, entry.nqn, uuid, paths, card.state.reason, entry.draining)
