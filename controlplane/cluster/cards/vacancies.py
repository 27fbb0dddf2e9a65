"""Decides when a card that is gone gives up its slot to a card that has none. No I/O."""

from __future__ import annotations

from controlplane.model.cards import ClusterSnapshot
from controlplane.model.slots import plan_slots

# Ten minutes by default, which outlasts a reboot. Cycles are counted instead of seconds, because hosts cannot
# list their cards while there is no quorum.
GONE_AFTER_CYCLES = 100


class Vacancies:
    """Counts the cycles for which each registered card has had no record on any host.

    Only a host whose card CLI works deletes a record. The cards of a host that is down or removed keep
    theirs, as do stopped and sick cards, so none of those loses its slot.
    """

    def __init__(self, host: str) -> None:
        self._host = host
        self._unlisted_cycles: dict[str, int] = {}

    def observe(self, snapshot: ClusterSnapshot) -> str | None:
        """Count one cycle.

        Returns:
            The serial that this host should forget, if any. Only the host of the first running card without a
            slot gets one, so that no two hosts make room for the same card.
        """
        if snapshot.unreadable:
            self._unlisted_cycles = {}
            return None
        listed = {card.xdp_serial for card in snapshot.cards}
        self._unlisted_cycles = {
            entry.serial: self._unlisted_cycles.get(entry.serial, 0) + 1
            for entry in snapshot.registry
            if entry.serial not in listed
        }
        hosts = {card.xdp_serial: card.host for card in snapshot.enabled_cards if card.state == "running"}
        surplus = plan_slots(snapshot.registry, snapshot.card_limit).surplus
        waiting = next((serial for serial in surplus if serial in hosts), None)
        if waiting is None or hosts[waiting] != self._host:
            return None
        joined = {entry.serial: entry.join_seq for entry in snapshot.registry}
        gone = (
            serial
            for serial, cycles in self._unlisted_cycles.items()
            if cycles >= GONE_AFTER_CYCLES and joined[serial] < joined[waiting]
        )
        # The latest may have no slot itself, and would otherwise get the one that is freed.
        return max(gone, key=joined.__getitem__, default=None)
