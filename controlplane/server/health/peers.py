"""The alarms about a server's peers (docs/reference/alarms.md). No I/O."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from akv.v1.dataplane_pb2 import CardStatus
from controlplane.model.alarm_names import CardAlarm, PeerAlarm
from controlplane.model.alarms import (
    AUTH_FAILED,
    MAX_AGE_REMEDY,
    NO_MAX_AGE,
    SLOW,
    TLS_FAILED,
    TLS_REMEDY,
    Alarm,
)
from controlplane.model.nvme import MAX_CARD_LIMIT
from controlplane.server.health.snapshot import SharingState
from controlplane.server.peers.joining import PRUNE_ADVICE
from controlplane.server.peers.lookups import LATE_SECONDS
from controlplane.server.peers.table import Peer

_DUPLICATE_REMEDY = (
    "one server is a copy of the other; stop one of them, and empty it with `akv remove`, and its block "
    "devices with `akv serve --force`"
)
_UNLISTED_REMEDY = "give every server the same --peers, and restart the servers whose list changed"
_REFUSED_REMEDY = (
    "if the alarm lasts, stop the peer or the client there that clears so many namespaces; if it still "
    f"lasts, {PRUNE_ADVICE}"
)
_SLOW_REMEDY = (
    "check the peer's load and the network; until then, stop the peer, or lower lookup_timeout_ms here"
)


def sharing_alarms(host: str, sharing: SharingState, connections: Sequence[CardStatus]) -> Iterator[Alarm]:
    """Yield the alarms about all names and peers, given the gateway's connections to its cards."""
    for name, error in sharing.name_errors.items():
        remedy = "correct --peers or repair DNS; the name keeps its previous addresses meanwhile"
        yield Alarm("warning", PeerAlarm.UNRESOLVED, name, error, remedy)
    for address, name in sharing.unlisted.items():
        text = f"{name} uses this server's cards, but is missing from this server's --peers"
        yield Alarm("warning", PeerAlarm.UNLISTED, address, text, _UNLISTED_REMEDY)
    if sharing.has_lost_clears:
        text = "the saved clears were damaged, so this server has lost its blocks and shares none"
        remedy = "restart akv serve, which then empties its cards"
        yield Alarm("warning", PeerAlarm.CLEARS_LOST, host, text, remedy)
    for peer in sharing.peers:
        yield from _peer_alarms(peer, sharing, connections)
        yield from _reported_alarms(peer, sharing, connections)


def peer_state(peer: Peer, sharing: SharingState, connections: Sequence[CardStatus]) -> str:
    """Return `connected`, `connecting`, or the name of the first alarm that limits the use of the peer."""
    for alarm in _peer_alarms(peer, sharing, connections):
        return alarm.name
    states = [sharing.health_of(card.serial).state for card in peer.cards]
    if "sick" in states:
        return CardAlarm.SICK
    usable = {card.serial for card in connections if card.active}
    is_connected = "starting" not in states and all(card.serial in usable for card in peer.cards)
    return "connected" if is_connected else "connecting"


def _reported_alarms(peer: Peer, sharing: SharingState, connections: Sequence[CardStatus]) -> Iterator[Alarm]:
    """Yield the alarms that follow from the peer's report on its cards. None is critical for this server."""
    usable = {card.serial for card in connections if card.active}
    for card in peer.cards:
        for name, text in sharing.health_of(card.serial).alarms.items():
            remedy = f"run akv status on {peer.name}"
            if name != CardAlarm.UNKNOWN:
                yield Alarm("warning", name, card.serial, text, remedy)
            elif peer.failure is None and card.serial in usable:  # Otherwise another alarm has the fix.
                remedy += ", and upgrade akv there if it is older"
                yield Alarm("warning", name, card.serial, text, remedy)


def _peer_alarms(peer: Peer, sharing: SharingState, connections: Sequence[CardStatus]) -> Iterator[Alarm]:
    if failure := peer.failure:
        yield Alarm("warning", failure.alarm, peer.address, failure.text, failure.remedy)
        return
    if peer.duplicates:
        text = f"another server has a card with the same serial: {', '.join(peer.duplicates)}"
        yield Alarm("warning", PeerAlarm.DUPLICATE_SERIAL, peer.address, text, _DUPLICATE_REMEDY)
    if peer.without_slot:
        text = f"the gateway has {MAX_CARD_LIMIT} cards, and cannot add {', '.join(peer.without_slot)}"
        remedy = "divide the servers into smaller groups of peers, or raise --drives-per-card"
        yield Alarm("warning", CardAlarm.WITHOUT_SLOT, peer.address, text, remedy)
    if peer.answer is not None and not peer.answer.lists_caller:
        text = f"this server is missing from the --peers of {peer.answer.host}, which gets none of its blocks"
        yield Alarm("warning", PeerAlarm.UNLISTED, peer.address, text, _UNLISTED_REMEDY)
    if peer.excess_clears:
        text = f"this server has refused {peer.excess_clears} of the peer's clears"
        yield Alarm("warning", PeerAlarm.CLEARS_REFUSED, peer.address, text, _REFUSED_REMEDY)
    # The peer's own account of a card that is down explains the gateway's trouble with that card.
    serials = {card.serial for card in peer.cards if not sharing.health_of(card.serial).is_down}
    yield from _card_alarms(peer, [card for card in connections if card.serial in serials])


def _card_alarms(peer: Peer, cards: Sequence[CardStatus]) -> Iterator[Alarm]:
    host = peer.name
    if any(history.is_slow for history in peer.lookups.values()):
        text = (
            f"{host} takes more than {LATE_SECONDS * 1000:g} ms for most lookups, which can also delay this "
            "server's own conversations"
        )
        yield Alarm("warning", PeerAlarm.SLOW, peer.address, text, _SLOW_REMEDY)
    elif any(card.active and card.fault == SLOW for card in cards):
        text = f"a card of {host} is slow, which delays the conversations that only this card has"
        remedy = "check the peer's drives, load and network"
        yield Alarm("warning", PeerAlarm.SLOW, peer.address, text, remedy)
    for card in cards:
        if card.fault and not card.active:
            text = f"the gateway cannot use the card of {host} at {card.path} ({card.fault})"
            yield Alarm("warning", CardAlarm.UNREACHABLE, card.serial, text, _unreachable_remedy(peer, card))


def _unreachable_remedy(peer: Peer, connection: CardStatus) -> str:
    if connection.fault == TLS_FAILED:
        return TLS_REMEDY
    if connection.fault == NO_MAX_AGE:
        return MAX_AGE_REMEDY
    if connection.fault == AUTH_FAILED:
        return (
            "check that no other process answers at the card's address, and that nothing alters the traffic"
        )
    remedy = "run akv status on the peer; if the card is serving there, "
    if any(path.traddr == peer.address for card in peer.cards for path in card.paths):
        return remedy + "open the card's port"
    return remedy + "give the peer a --card-address to which this server has a route, and open the port"
