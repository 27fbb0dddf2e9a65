"""Decide when to unregister a missing card, to free a slot for a card that has no slot. No I/O."""

from __future__ import annotations

from controlplane.model.cards import ClusterSnapshot
from controlplane.model.slots import plan_slots

# Cycles for which a card must be unlisted before it can lose its slot. At the default interval this is ten
# minutes, which outlasts a reboot. Cycles are counted instead of seconds, because hosts cannot publish their
# cards while there is no quorum.
GONE_AFTER_CYCLES = 100


class Vacancies:
    """Counts the cycles for which each registered card has had no record on any host.

    A record is deleted only by a host whose card CLI works. Stopped cards, sick cards and the cards of a host
    that is down or removed all keep their records, and therefore their slots.
    """

    def __init__(self, host: str) -> None:
        self._host = host
        self._unlisted_cycles: dict[str, int] = {}

    def observe(self, snapshot: ClusterSnapshot) -> str | None:
        """Count one cycle, and choose a missing card to unregister if another card needs a slot.

        Returns:
            The serial that this host should unregister, or None. A serial is returned only on the host of the
            first running card without a slot, so that two hosts never free a slot for the same card.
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
        # Choose the missing card that joined last. That card may itself be waiting for a slot, and would get
        # the freed slot if an earlier card were unregistered first.
        return max(gone, key=joined.__getitem__, default=None)
