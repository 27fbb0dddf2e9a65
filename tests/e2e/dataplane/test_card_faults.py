"""One of two cards fails: the status names the fault, the other card keeps serving, and no read is wrong."""

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
from akv_client import Client

from tests.support.addresses import LoopbackNet
from tests.support.blocks import KIB, count_hits, store_on_each_card
from tests.support.dataplane import Dataplane, TestCard
from tests.support.procs import wait_until
from tests.support.softcard import Card

FAULTY, HEALTHY = "L0P0", "L0P1"
BLOCKS_PER_CARD = 12
# I/O timeouts in milliseconds. The short one is only for faults that a timeout detects.
SHORT, LONG = 3000, 30_000
# SPDK reports neither why a connection ended nor how many bytes arrived, so kv-spdk names faults coarsely.
SPDK_FAULTS = {
    "reset": "reset",
    "closed": "reset",
    "wrong-id": "reset",
    "wrong-length": "corrupt-values",
    # SPDK overwrites a digest error with the card's status. The value's own checksum finds the damage.
    "wrong-digest": "corrupt-values",
}


@dataclass
class TwoCards:
    faulty: Card
    dataplane: Dataplane
    client: Client
    blocks: dict[str, dict[bytes, bytes]]

    def hits(self, serial: str) -> int:
        return count_hits(self.client, self.blocks[serial])

    def read_until_reported(self, fault: str, message: str = "") -> None:
        if self.dataplane.settings["storage_backend"] == "kv-spdk" and fault in SPDK_FAULTS:
            fault, message = SPDK_FAULTS[fault], ""

        def reported() -> bool:
            self.hits(FAULTY)
            status = self.dataplane.card(FAULTY)
            assert self.hits(HEALTHY) == BLOCKS_PER_CARD
            return status.fault == fault and message in status.last_error

        wait_until(reported, f"fault {fault!r} with message {message!r}", 60)
        # On a loaded machine any card can be slow.
        assert self.dataplane.card(HEALTHY).fault in {"", "slow"}

    def wait_recovered(self) -> None:
        self.dataplane.wait_active({FAULTY, HEALTHY})
        wait_until(lambda: self.hits(FAULTY) == BLOCKS_PER_CARD, "all blocks are readable", 60)


@pytest.fixture
def cards(tmp_path: Path, loopback_net: LoopbackNet, backend: str, io_timeout_ms: int) -> Iterator[TwoCards]:
    with (
        Card(tmp_path / FAULTY, loopback_net.host(11), serial=FAULTY) as faulty,
        Card(tmp_path / HEALTHY, loopback_net.host(12), serial=HEALTHY) as healthy,
        Dataplane(
            tmp_path,
            storage_backend=backend,
            io_timeout_ms=io_timeout_ms,
            io_timeout_strikes=3,
            nvme_tcp_digests="prefer",
        ) as dataplane,
        dataplane.client() as client,
    ):
        dataplane.apply([TestCard.of(faulty), TestCard.of(healthy)])
        yield TwoCards(
            faulty, dataplane, client, store_on_each_card(dataplane, client, BLOCKS_PER_CARD, 64 * KIB)
        )


@pytest.mark.parametrize(
    ("injected", "fault", "message", "io_timeout_ms"),
    [
        ("drop", "reset", "Connection reset by peer", LONG),
        ("half-close", "closed", "the target closed the connection", LONG),
        ("wrong-id", "wrong-id", "no outstanding command has id", LONG),
        ("hang", "hung", f"consecutive commands timed out after {SHORT} ms", SHORT),
    ],
)
def test_connection_fault_is_reported_and_recovers(
    cards: TwoCards, injected: str, fault: str, message: str
) -> None:
    cards.faulty.fault("retrieve", injected)
    cards.read_until_reported(fault, message)
    cards.faulty.fault("clear")
    cards.wait_recovered()


@pytest.mark.parametrize(
    ("injected", "fault", "io_timeout_ms"),
    [
        pytest.param("corrupt count=2", "corrupt-values", LONG, marks=pytest.mark.gate),
        ("short count=2", "wrong-length", LONG),
        ("bad-digest count=2", "wrong-digest", LONG),
        ("error status=6 count=4", "command-errors", LONG),
        ("delay ms=1600 count=1", "slow", SHORT),
    ],
)
def test_passing_command_fault_is_reported_and_keeps_the_card_live(
    cards: TwoCards, injected: str, fault: str
) -> None:
    cards.faulty.fault("retrieve", *injected.split())
    cards.read_until_reported(fault)
    assert cards.faulty.hits() > 0
    assert {card.state for card in cards.dataplane.status().cards} == {"live"}


@pytest.mark.parametrize("io_timeout_ms", [SHORT])
@pytest.mark.gate
def test_suspended_card_leaves_service_until_it_resumes(cards: TwoCards) -> None:
    cards.faulty.suspend()
    cards.read_until_reported("hung")
    cards.dataplane.wait_active({HEALTHY})
    assert cards.hits(FAULTY) == 0
    cards.faulty.resume()
    cards.wait_recovered()
