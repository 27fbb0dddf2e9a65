"""Decides which peers a server remembers, and which of their cards its gateway uses. No I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence, Set
from dataclasses import asdict, dataclass, field, replace

from akv.v1.dataplane_pb2 import CardStatus
from controlplane.gateway.config.schema import StorageDevice
from controlplane.model.nvme import MAX_CARD_LIMIT
from controlplane.server.peers.lookups import LookupHistory
from controlplane.server.peers.messages import Answer, Failure, PeerCard

# A peer's cards are forgotten at this many strikes, which takes one to three minutes.
MAX_STRIKES = 20


@dataclass(frozen=True, slots=True)
class Peer:
    """The state of the server at one IP address.

    Attributes:
        answer: The latest answer. None if the peer has never answered, or if its cards were forgotten.
        failure: The reason why the latest request failed, or None.
        strikes: The consecutive failed requests during which the gateway could use none of `cards`.
        excess_clears: The number of clears in `answer` that were refused, and for which the peer is to blame.
        lookups: The recent lookups of each of the peer's cards, by serial.
        cards: The cards of `answer` that are in the gateway's list.
        duplicates: The serials in `answer` that this server or another peer has too.
        without_slot: The serials in `answer` for which the gateway's list has no room.
    """

    address: str
    answer: Answer | None = None
    failure: Failure | None = None
    strikes: int = 0
    excess_clears: int = 0
    lookups: Mapping[str, LookupHistory] = field(default_factory=dict)
    cards: tuple[PeerCard, ...] = ()
    duplicates: tuple[str, ...] = ()
    without_slot: tuple[str, ...] = ()

    @property
    def name(self) -> str:
        """The peer's host name, or the address until the peer has answered."""
        return (self.answer and self.answer.host) or self.address

    @property
    def offered(self) -> Collection[PeerCard]:
        """The cards of `answer`, with one card per serial."""
        return {card.serial: card for card in self.answer.cards}.values() if self.answer else ()


def update_peers(
    peers: Sequence[Peer],
    outcomes: Mapping[str, Answer | Failure],
    *,
    members: Collection[str],
    own_serials: Collection[str],
    connections: Collection[CardStatus],
    refused_clears: Mapping[str, Set[str]],
) -> list[Peer]:
    """Apply one round of requests.

    Args:
        peers: The result of the previous round.
        outcomes: The outcome of the request to each address, except this server's own addresses.
        members: The addresses to which the peers' names last resolved.
        own_serials: This server's cards, which always have a slot.
        connections: The gateway's connections to its cards.
        refused_clears: The namespaces whose clears this server has refused, by address.

    Returns:
        The peers to remember. A server that answers at several addresses appears once.
    """
    known = {peer.address: peer for peer in peers}
    addresses = [address for address in dict.fromkeys([*known, *outcomes]) if address in outcomes]
    updated = [
        _record(known.get(address, Peer(address)), outcomes[address], connections, refused_clears)
        for address in addresses
    ]
    # Dead peers come last, so that their serials and slots are available at once. Of one server's addresses,
    # the address in use comes first.
    updated.sort(key=lambda peer: (peer.strikes > 0, not peer.cards))
    assigned = _assign_cards(list(_one_address_per_server(updated)), own_serials)
    return [peer for peer in assigned if peer.address in members or peer.cards]


def peer_devices(peers: Sequence[Peer]) -> list[StorageDevice]:
    """Return the paths of the peers' cards, in a stable order."""
    cards = sorted((card for peer in peers for card in peer.cards), key=lambda card: card.serial)
    return [
        StorageDevice(serial=card.serial, nqn=card.nqn, **asdict(path))
        for card in cards
        for path in sorted(card.paths)
    ]


def _record(
    peer: Peer,
    outcome: Answer | Failure,
    connections: Collection[CardStatus],
    refused_clears: Mapping[str, Set[str]],
) -> Peer:
    serials = {card.serial for card in peer.cards}
    cards = [card for card in connections if card.serial in serials]
    lookups = {card.serial: peer.lookups.get(card.serial, LookupHistory()).after(card) for card in cards}
    peer = replace(peer, lookups=lookups)
    if isinstance(outcome, Answer):
        excess = _count_excess(peer.answer, outcome, refused_clears.get(peer.address, frozenset()))
        return replace(peer, answer=outcome, failure=None, strikes=0, excess_clears=excess)
    strikes = 0 if any(card.active for card in cards) else peer.strikes + 1
    answer = peer.answer if strikes < MAX_STRIKES else None
    return replace(peer, answer=answer, failure=outcome, strikes=strikes)


def _count_excess(previous: Answer | None, answer: Answer, refused: Set[str]) -> int:
    """Count the refused clears that are the peer's own, or that the peer has only now begun to relay.

    An honest peer keeps relaying the invented clears that it adopted from another peer, long after that other
    peer has gone.
    """
    relayed_before = (previous or answer).relayed_clears
    return sum(name in answer.clears or name not in relayed_before for name in refused)


def _one_address_per_server(peers: Sequence[Peer]) -> Iterator[Peer]:
    answers = [peer.answer for peer in peers if peer.answer and not peer.failure]
    instances: set[str] = set()
    for peer in peers:
        if peer.answer is None:
            if not any(peer.address in answer.addresses for answer in answers):
                yield peer
        elif peer.answer.instance not in instances:
            instances.add(peer.answer.instance)
            yield peer


def _assign_cards(peers: Sequence[Peer], own_serials: Collection[str]) -> Iterator[Peer]:
    # Live peers keep the cards that they have, so that a new card never displaces a working card.
    holders = {
        card.serial: peer.address
        for peer in peers
        for card in peer.cards
        if not peer.strikes and card in peer.offered
    }
    for peer in peers:
        cards = []
        duplicates = []
        without_slot = []
        for card in peer.offered:
            if holders.get(card.serial) == peer.address:
                cards.append(card)
            elif card.serial in holders or card.serial in own_serials:
                duplicates.append(card.serial)
            elif len(own_serials) + len(holders) >= MAX_CARD_LIMIT:
                without_slot.append(card.serial)
            else:
                holders[card.serial] = peer.address
                cards.append(card)
        yield replace(
            peer, cards=tuple(cards), duplicates=tuple(duplicates), without_slot=tuple(without_slot)
        )
