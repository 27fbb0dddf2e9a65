"""Debouncing of card health, presence and registration.

A single read of the cluster can put a card into service. Marking a card sick or absent takes several
consecutive polls. `PollGate` counts at most one poll per interval, and does not count the early reads that
the etcd watch triggers. Unknown input never puts a card into or out of service.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass, replace

from controlplane.model.cards import Health, RegistryEntry
from controlplane.model.plan import UnroutableReason


@dataclass(frozen=True, slots=True)
class PollLimits:
    """Consecutive polls needed to take a card out of service, and the poll interval in seconds."""

    sick_polls: int = 3
    absent_polls: int = 3
    interval: float = 1.0


@dataclass(frozen=True, slots=True)
class Observation:
    """A card's state in one snapshot.

    `present` and `enabled` are None if the record is unreadable. `health` and `last_known` are UNKNOWN if
    there is no health record for this serial.
    """

    present: bool | None
    enabled: bool | None = True
    health: Health = Health.UNKNOWN
    last_known: Health = Health.UNKNOWN


@dataclass(frozen=True, slots=True)
class CardState:
    """Debounced state of a card, with its counts of consecutive sick and absent polls."""

    present: bool
    enabled: bool
    healthy: bool
    sick_polls: int = 0
    absent_polls: int = 0

    @classmethod
    def from_reason(cls, reason: UnroutableReason | None) -> CardState:
        """Rebuild the state of a card in an existing plan."""
        return cls(
            present=reason is not UnroutableReason.ABSENT,
            enabled=reason is not UnroutableReason.HOST_DISABLED,
            healthy=reason is not UnroutableReason.SICK,
        )

    @property
    def reason(self) -> UnroutableReason | None:
        """The reason the card is out of service, or None if it is usable."""
        if not self.enabled:
            return UnroutableReason.HOST_DISABLED
        if not self.present:
            return UnroutableReason.ABSENT
        return None if self.healthy else UnroutableReason.SICK


class PollGate:
    """Lets at most one poll per `interval` seconds advance the debounce counters."""

    def __init__(self, interval: float) -> None:
        self._interval = interval
        self._last: float | None = None

    def counts(self, now: float, is_poll: bool) -> bool:
        """Return True if the read that started at `now` (monotonic seconds) advances the counters."""
        if not is_poll or (self._last is not None and now < self._last + self._interval):
            return False
        self._last = now
        return True


def first_state(observed: Observation) -> CardState:
    """Return the state of a card that has no history.

    Unknown health falls back to the last known value, and then to healthy. Assuming a healthy card is safe,
    because the initiator verifies the card's serial.
    """
    verdict = observed.last_known if observed.health is Health.UNKNOWN else observed.health
    return CardState(
        present=bool(observed.present),
        enabled=observed.enabled is not False,
        healthy=verdict is not Health.SICK,
    )


def next_state(state: CardState, observed: Observation, counts: bool, limits: PollLimits) -> CardState:
    """Apply one observation. `counts` is the result of `PollGate.counts` for the read."""
    return _health(
        _enabled(_presence(state, observed, counts, limits), observed, counts), observed, counts, limits
    )


def _presence(state: CardState, observed: Observation, counts: bool, limits: PollLimits) -> CardState:
    if observed.present is None:
        return state
    if observed.present:
        return replace(state, present=True, absent_polls=0)
    polls = min(state.absent_polls + counts, limits.absent_polls)
    return replace(state, present=state.present and polls < limits.absent_polls, absent_polls=polls)


def _enabled(state: CardState, observed: Observation, counts: bool) -> CardState:
    """Apply the host's enabled flag. Any read can enable a card, but disabling requires `counts`."""
    if observed.enabled is None or (not observed.enabled and not counts):
        return state
    return replace(state, enabled=observed.enabled)


def _health(state: CardState, observed: Observation, counts: bool, limits: PollLimits) -> CardState:
    if not observed.present:
        return state
    if observed.health is Health.HEALTHY:
        return replace(state, healthy=True, sick_polls=0)
    if observed.health is Health.UNKNOWN:
        return replace(state, sick_polls=0)
    polls = min(state.sick_polls + counts, limits.sick_polls)
    return replace(state, healthy=state.healthy and polls < limits.sick_polls, sick_polls=polls)


class DebouncedRegistry:
    """The card registry with delayed removal.

    Removing an entry can move other cards to new slots, so an entry is removed only after it has been missing
    from `absent_polls` consecutive polls. Unreadable entries are kept, and new entries apply immediately.
    """

    def __init__(self, absent_polls: int) -> None:
        self._absent_polls = absent_polls
        self._entries: dict[str, RegistryEntry] = {}
        self._missed: dict[str, int] = {}

    def seed(self, entries: Iterable[RegistryEntry]) -> None:
        """Add entries recovered from the dataplane's plan after a restart."""
        self._entries |= {entry.serial: entry for entry in entries}

    def update(
        self, entries: Iterable[RegistryEntry], unreadable: Collection[str], counts: bool
    ) -> tuple[RegistryEntry, ...]:
        """Apply one read and return the current entries in join order.

        Args:
            entries: The registry's valid entries in this read.
            unreadable: The serials whose entries exist but failed validation.
            counts: The result of `PollGate.counts` for the read.
        """
        listed = {entry.serial: entry for entry in entries}
        self._entries |= listed
        for serial in list(self._entries):
            if serial in listed or serial in unreadable:
                self._missed.pop(serial, None)
            else:
                self._miss(serial, counts)
        return tuple(sorted(self._entries.values(), key=lambda entry: (entry.join_seq, entry.serial)))

    def _miss(self, serial: str, counts: bool) -> None:
        missed = self._missed.get(serial, 0) + counts
        self._missed[serial] = missed
        if missed >= self._absent_polls:
            del self._entries[serial], self._missed[serial]
