"""The attribution of clients' reads to peers, while peers come, change and go."""

from __future__ import annotations

import pytest

from akv.v1.dataplane_pb2 import CardStatus, GetStatusResponse
from controlplane.health.traffic_history import OTHER
from controlplane.model.nvme import CardPath
from controlplane.server.peers.messages import Answer, PeerCard
from controlplane.server.peers.reads import MAX_SOURCES, PeerReads
from controlplane.server.peers.table import Peer

FIRST = "192.0.2.1"
SECOND = "192.0.2.2"


def peer(host: str, address: str, *serials: str) -> Peer:
    paths = frozenset([CardPath("tcp", address, "4420")])
    cards = tuple(PeerCard(serial=serial, nqn="nqn.p", paths=paths) for serial in serials)
    # The answer is not validated, so that it can have any name.
    return Peer(address, Answer.model_construct(host=host, cards=cards), cards=cards)


def status(started: float = 1, **delivered: int) -> GetStatusResponse:
    return GetStatusResponse(start_time_seconds=started, delivered_bytes=delivered)


def sources(reads: PeerReads) -> list[tuple[str, str, int]]:
    return [(source.host, source.address, source.read_bytes) for source in reads.summary(0).sources]


@pytest.fixture
def reads() -> PeerReads:
    """Clients have read 10 bytes from gpu1's card A, and 30 from the server's own card."""
    reads = PeerReads({"OWN"})
    reads.update(status(A=10, OWN=30), [peer("gpu1", FIRST, "A")])
    return reads


def test_own_cards_count_only_towards_the_share(reads: PeerReads) -> None:
    summary = reads.summary(40)
    assert (summary.read_bytes, summary.share) == (10, 0.25)
    assert not PeerReads(()).summary(0).HasField("share")


@pytest.mark.parametrize(
    ("successor", "expected"),
    [
        pytest.param(peer("gpu1", FIRST, "A"), [("gpu1", FIRST, 15)], id="restart"),
        pytest.param(peer("gpu1", SECOND, "A"), [("gpu1", SECOND, 15)], id="new address"),
        pytest.param(peer("gpu1", FIRST, "B"), [("gpu1", FIRST, 15)], id="new drives"),
        pytest.param(peer("gpu2", FIRST, "B"), [("gpu1", FIRST, 10), ("gpu2", FIRST, 5)], id="replaced"),
        pytest.param(
            peer("gpu2", SECOND, "A"), [("gpu1", FIRST, 10), ("gpu2", SECOND, 5)], id="moved drives"
        ),
    ],
)
@pytest.mark.parametrize("is_forgotten", [False, True])
def test_an_amount_stays_with_its_host(
    reads: PeerReads, successor: Peer, expected: list[tuple[str, str, int]], is_forgotten: bool
) -> None:
    if is_forgotten:
        reads.update(status(A=10), [Peer(FIRST)])
        assert sources(reads) == [("gpu1", FIRST, 10)]
    later = status(A=10)
    later.delivered_bytes[successor.cards[0].serial] += 5
    reads.update(later, [successor])
    assert sources(reads) == expected


@pytest.mark.parametrize("since_restart", [3, 10, 30])
def test_amounts_survive_a_restart_of_the_dataplane(reads: PeerReads, since_restart: int) -> None:
    reads.update(status(started=2, A=since_restart), [peer("gpu1", FIRST, "A")])
    assert reads.by_host() == {"gpu1": 10 + since_restart}


def test_late_reads_count_for_a_peer_that_has_gone() -> None:
    reads = PeerReads(())
    reads.update(status(), [peer("gpu1", FIRST, "A")])
    assert reads.by_host() == {"gpu1": 0}
    reads.update(GetStatusResponse(cards=[CardStatus(serial="A")]), [])
    reads.update(status(A=5), [])
    assert reads.by_host() == {"gpu1": 5}


def test_peers_with_one_name_have_one_series_but_separate_amounts(reads: PeerReads) -> None:
    reads.update(status(A=11, B=5), [peer("gpu1", FIRST, "B"), peer("gpu1", SECOND, "A")])
    assert sources(reads) == [("gpu1", SECOND, 11), ("gpu1", FIRST, 5)]
    assert reads.by_host() == {"gpu1": 16}


@pytest.mark.parametrize("name", ["", "a" * 65, "a\n", "\x1b[2J", "\ud800", OTHER])
def test_an_unsafe_name_is_replaced_by_the_address(name: str) -> None:
    reads = PeerReads(())
    reads.update(status(A=1), [peer(name, FIRST, "A")])
    assert reads.by_host() == {FIRST: 1}


def test_invented_names_are_bounded_and_lose_no_bytes(reads: PeerReads) -> None:
    for number in range(1, 1001):
        reads.update(status(A=10, B=number), [peer(f"name{number}", SECOND, "B")])
    assert len(reads.by_host()) == MAX_SOURCES + 1
    assert sum(reads.by_host().values()) == reads.summary(0).read_bytes == 1010
    assert reads.by_host()["gpu1"] == 10


def test_peers_that_deliver_nothing_leave_room_for_others() -> None:
    reads = PeerReads(())
    for number in range(1000):
        reads.update(status(), [peer(f"name{number}", SECOND, f"B{number}")])
    reads.update(status(A=5), [peer("gpu1", FIRST, "A")])
    assert sources(reads) == [("gpu1", FIRST, 5)]
