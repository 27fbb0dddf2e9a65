"""Decides which peers a server remembers, and which of their cards its gateway uses. No I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from akv.server.peers.messages import Answer, Failure, PeerCard
from controlplane.base.nvme import MAX_CARD_LIMIT

# A peer's cards are forgotten at this many strikes, which takes one to three minutes.
MAX_STRIKES = 20


@dataclass(frozen=True, slots=True)
class Peer:
    """The state of the server at one IP address.

    Attributes:
        answer: The latest answer. None if the peer has never answered, or if its cards were forgotten.
        failure: The reason why the latest request failed, or None.
        strikes: The consecutive failed requests during which the gateway could use none of `cards`.
        rounds_behind: The consecutive answers in which the peer had not adopted this server's clears.
        cards: The cards of `answer` that are in the gateway's list.
        duplicates: The serials in `answer` that this server or another peer has too.
        without_slot: The serials in `answer` for which the gateway's list has no room.
    """

    address: str
    answer: Answer | None = None
    failure: Failure | None = None
    strikes: int = 0
    rounds_behind: int = 0
    cards: tuple[PeerCard, ...] = ()
    duplicates: tuple[str, ...] = ()
    without_slot: tuple[str, ...] = ()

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
    usable_serials: Collection[str],
    clears_digest: str,
) -> list[Peer]:
    """Apply one round of requests.

    Args:
        peers: The result of the previous round.
        outcomes: The outcome of the request to each address, except this server's own addresses.
        members: The addresses to which the peers' names last resolved.
        own_serials: This server's cards, which always have a slot.
        usable_serials: The cards that the gateway can use now.
        clears_digest: The hash of this server's clears, which include those in `outcomes`.

    Returns:
        The peers to remember. A server that answers at several addresses appears once.
    """
    known = {peer.address: peer for peer in peers}
    addresses = [address for address in dict.fromkeys([*known, *outcomes]) if address in outcomes]
    updated = [
        _record(known.get(address, Peer(address)), outcomes[address], usable_serials, clears_digest)
        for address in addresses
    ]
    # Dead peers come last, so that their serials and slots are available at once. Of one server's addresses,
    # the address in use comes first.
    updated.sort(key=lambda peer: (peer.strikes > 0, not peer.cards))
    assigned = _assign_cards(list(_one_address_per_server(updated)), own_serials)
    return [peer for peer in assigned if peer.address in members or peer.cards]


def _record(
    peer: Peer, outcome: Answer | Failure, usable_serials: Collection[str], clears_digest: str
) -> Peer:
    if isinstance(outcome, Answer):
        is_unchanged = peer.answer is not None and peer.answer.clears_digest == outcome.clears_digest
        is_behind = is_unchanged and outcome.clears_digest != clears_digest
        rounds_behind = peer.rounds_behind + 1 if is_behind else 0
        return replace(peer, answer=outcome, failure=None, strikes=0, rounds_behind=rounds_behind)
    has_usable_card = any(card.serial in usable_serials for card in peer.cards)
    strikes = 0 if has_usable_card else peer.strikes + 1
    answer = peer.answer if strikes < MAX_STRIKES else None
    return replace(peer, answer=answer, failure=outcome, strikes=strikes)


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
