"""The cards that a server uses while its peers come and go."""

from __future__ import annotations

from collections.abc import Collection, Sequence

import pytest

from akv.v1.dataplane_pb2 import CardStatus
from controlplane.health.traffic_history import LATENCY_BOUNDS
from controlplane.model.alarm_names import PeerAlarm
from controlplane.model.nvme import MAX_CARD_LIMIT, CardPath
from controlplane.server.peers.callers import UNLISTED_SECONDS, UnlistedCallers
from controlplane.server.peers.lookups import LookupHistory
from controlplane.server.peers.messages import MAX_ADDRESSES, Answer, Failure, Inquiry, PeerCard
from controlplane.server.peers.table import MAX_STRIKES, Peer, update_peers

DOWN = Failure(PeerAlarm.DOWN, "", "")
PATHS = frozenset([CardPath("tcp", "192.0.2.1", "4420")])


def answer(instance: str, *serials: str) -> Answer:
    cards = tuple(PeerCard(serial=serial, nqn="nqn.card", paths=PATHS) for serial in serials)
    return Answer(release="0.1.0", instance=instance, host="host", cards=cards, clears_digest="")


def update(
    peers: Sequence[Peer] = (),
    /,
    *,
    usable: Collection[str] = (),
    unlisted: str = "",
    rounds: int = 1,
    refused: frozenset[str] = frozenset(),
    **outcomes: Answer | Failure,
) -> Sequence[Peer]:
    members = outcomes.keys() - {unlisted}
    for _ in range(rounds):
        peers = update_peers(
            peers,
            outcomes,
            members=members,
            own_serials=["OWN"],
            connections=[CardStatus(serial=serial, active=True) for serial in usable],
            refused_clears=dict.fromkeys(outcomes, refused),
        )
    return peers


def serials(peers: Sequence[Peer]) -> dict[str, list[str]]:
    return {peer.address: [card.serial for card in peer.cards] for peer in peers}


@pytest.mark.parametrize("failure", [DOWN, Failure(PeerAlarm.WRONG_SECRET, "", "")])
def test_a_working_card_survives_the_loss_of_its_name_and_of_all_answers(failure: Failure) -> None:
    peers = update(update(a=answer("1", "A")), a=failure, unlisted="a", usable=["A"], rounds=3 * MAX_STRIKES)
    assert serials(peers) == {"a": ["A"]}


def test_a_dead_peer_loses_its_cards_and_is_reported_while_its_name_resolves() -> None:
    peers = update(update(a=answer("1", "A")), a=DOWN, rounds=MAX_STRIKES - 1)
    assert serials(peers) == {"a": ["A"]}
    peers = update(peers, a=DOWN)
    assert serials(peers) == {"a": []}
    assert serials(update(peers, a=answer("2", "A"))) == {"a": ["A"]}
    assert not update(peers, a=DOWN, unlisted="a")


def test_a_card_moves_to_its_new_address_at_once() -> None:
    peers = update(update(a=answer("1", "A")), a=DOWN, b=answer("2", "A"), unlisted="a")
    assert serials(peers) == {"b": ["A"]}


def test_servers_may_swap_their_addresses() -> None:
    peers = update(update(a=answer("1", "A"), b=answer("2", "B")), a=answer("3", "B"), b=answer("4", "A"))
    assert serials(peers) == {"a": ["B"], "b": ["A"]}


def test_a_server_with_two_addresses_is_one_peer_that_fails_over() -> None:
    peers = update(a=answer("1", "A"), b=answer("1", "A"))
    assert serials(peers) == {"a": ["A"]}
    assert serials(update(peers, a=DOWN, b=answer("1", "A"))) == {"b": ["A"]}


@pytest.mark.parametrize("outcome", [answer("1", "A"), DOWN])
def test_a_duplicate_serial_displaces_no_working_card(outcome: Answer | Failure) -> None:
    peers = update(b=answer("2", "B"), a=answer("1", "A"))
    peers = update(peers, b=answer("3", "A", "OWN", "B"), a=outcome, usable=["A"])
    assert serials(peers) == {"a": ["A"], "b": ["B"]}
    assert {peer.duplicates for peer in peers} == {(), ("A", "OWN")}


def test_a_card_beyond_the_limit_gets_the_slot_of_a_dead_peer() -> None:
    full = answer("1", *(f"A{number}" for number in range(MAX_CARD_LIMIT - 1)))
    peers = update(update(b=DOWN, a=full), b=answer("2", "B"), a=full)
    assert {peer.address: peer.without_slot for peer in peers} == {"a": (), "b": ("B",)}
    peers = update(peers, a=DOWN, b=answer("2", "B"))
    assert serials(peers)["b"] == ["B"]
    assert sum(len(peer.cards) for peer in peers) == MAX_CARD_LIMIT - 1


def test_an_address_at_which_a_live_server_does_not_listen_is_no_peer() -> None:
    dual_stack = answer("1", "A").model_copy(update={"addresses": frozenset(["a", "b"])})
    assert serials(update(a=dual_stack, b=DOWN, c=DOWN)) == {"a": ["A"], "c": []}


def test_a_peer_is_blamed_for_its_own_and_for_newly_relayed_clears_that_are_refused() -> None:
    def offering(field: str, name: str) -> Answer:
        return answer("1").model_copy(update={field: {name: None}})

    refused = frozenset("x")
    assert update(a=offering("clears", "x"), refused=refused)[0].excess_clears == 1
    assert update(a=offering("relayed_clears", "x"), refused=refused, rounds=2)[0].excess_clears == 0
    peers = update(a=offering("relayed_clears", "y"))
    assert update(peers, a=offering("relayed_clears", "x"), refused=refused)[0].excess_clears == 1


@pytest.mark.parametrize(
    ("rounds", "is_slow"),
    [
        ([(0, 2)], False),
        ([(10, 10)], False),
        ([(1, 5)], True),
        ([(1000, 0), *((1000, late) for late in range(1, 11))], True),
        ([(0, 100)] * 11, False),
        ([(1000, 0), (0, 10)], True),
    ],
)
def test_a_card_is_slow_while_most_recent_lookups_are_late(
    rounds: list[tuple[int, int]], is_slow: bool
) -> None:
    history = LookupHistory()
    for prompt, late in rounds:
        history = history.after(CardStatus(lookup_latency=[prompt, *[0] * (len(LATENCY_BOUNDS) - 1), late]))
    assert history.is_slow == is_slow


def test_a_caller_is_reported_while_it_keeps_asking_and_stays_unlisted() -> None:
    inquiry = Inquiry(nonce="", address="192.0.2.1", instance="1", host="gpu2", clears_digest="")
    callers = UnlistedCallers()
    for step in range(3):
        now = step * UNLISTED_SECONDS / 2
        assert not callers.hosts(now)
        for number in range(2 * MAX_ADDRESSES):
            callers.record(str(number), inquiry, (), now)
    assert len(callers.hosts(now)) == MAX_ADDRESSES
    callers.record("0", inquiry, ["0"], now)
    callers.record("2", inquiry, [inquiry.instance], now)
    assert not callers.hosts(now).keys() & {"0", "2"}
    assert not callers.hosts(now + UNLISTED_SECONDS)
