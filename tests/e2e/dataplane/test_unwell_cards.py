"""One of four file cards still answers, but fails, hangs, is slow or is out of connections."""

import mmap
import os
from collections.abc import Iterable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import pytest
from akv_client import Client, Status

from akv.v1.dataplane_pb2 import CardStatus
from tests.support.addresses import LoopbackNet
from tests.support.blocks import count_hits, random_keys, region_buffers, store_blocks, store_on_each_card
from tests.support.dataplane import Dataplane, TestCard
from tests.support.procs import mark_logs, wait_until
from tests.support.softcard import Card

SERIALS = ("L0P0", "L0P1", "L1P0", "L1P1")
FAULTY, HEALTHY = SERIALS[0], set(SERIALS[1:])
BLOCKS_PER_CARD = 8
PROBE_VALUES = 16
PROBE_LANES = 4
RECOVERY_SECONDS = 60  # twice the longest backoff


@dataclass
class FourCards:
    cards: list[Card]
    dataplane: Dataplane
    client: Client
    blocks: dict[str, dict[bytes, bytes]]

    @property
    def faulty(self) -> Card:
        return self.cards[0]

    def status(self) -> CardStatus:
        return self.dataplane.card(FAULTY)

    def commands(self, name: str) -> int:
        return int(self.faulty.stats()["commands"][name])

    def use_until_out_of_service(self) -> None:
        """Look up, store and read, so that successes of every other kind come between the failures."""

        def out_of_service() -> bool:
            for key, payload in self.blocks[FAULTY].items():
                self.client.exists([key, *random_keys(1)])
                self.client.put(random_keys(1), [payload], timeout=0.2)
                self.client.get([key], [bytearray(len(payload))], timeout=0.2)
            return not self.status().active

        wait_until(out_of_service, "the circuit breaker to open", 60)

    def assert_stays_out_until_cleared(self) -> None:
        before = self.commands("store")
        mark = mark_logs()
        wait_until(lambda: self.commands("store") > before + PROBE_LANES, "a probe to fail", RECOVERY_SECONDS)
        assert not self.dataplane.running.events("card_circuit_closed", after=mark)
        self.dataplane.wait_active(HEALTHY)
        assert all(count_hits(self.client, self.blocks[serial]) == BLOCKS_PER_CARD for serial in HEALTHY)
        self.faulty.fault("clear")
        self.dataplane.wait_active(set(SERIALS), RECOVERY_SECONDS)


@pytest.fixture
def settings() -> dict[str, int]:
    return {}


@pytest.fixture
def four(
    tmp_path: Path, loopback_net: LoopbackNet, backend: str, settings: dict[str, int]
) -> Iterator[FourCards]:
    with ExitStack() as stack:
        cards = [
            stack.enter_context(
                Card(
                    tmp_path / serial,
                    loopback_net.host(11),
                    serial=serial,
                    extra=("--file", str(tmp_path / f"{serial}.data")),
                )
            )
            for serial in SERIALS
        ]
        stack.callback(cards[0].fault, "clear")
        dataplane = stack.enter_context(
            Dataplane(tmp_path, loopback_net, storage_backend=backend, thread_pool_size=2, **settings)
        )
        dataplane.apply([TestCard.of(card) for card in cards])
        client = stack.enter_context(dataplane.client(strict=False))
        yield FourCards(cards, dataplane, client, store_on_each_card(dataplane, client, BLOCKS_PER_CARD))


@pytest.mark.gate
def test_new_chats_avoid_a_card_that_cannot_write(four: FourCards) -> None:
    """Threat model: a card cannot keep new dialogs out of the cache by failing writes."""
    mark = mark_logs()
    four.faulty.fault("file-write", "error", "error=EIO")
    chats = [store_blocks(four.client, 2, 100) for _ in range(400)]
    assert all(four.client.match_prefix(list(chat)) == 2 for chat in chats)
    assert (four.status().active, four.status().fault) == (False, "command-errors")
    assert four.dataplane.running.wait_event("card_circuit_opened", after=mark)["serial"] == FAULTY
    four.assert_stays_out_until_cleared()


@pytest.mark.parametrize(
    ("fault", "name"),
    [
        ("file-read error error=EIO", "command-errors"),
        ("retrieve corrupt", "corrupt-values"),
        ("retrieve error status=0x88", "corrupt-values"),
    ],
)
def test_card_that_cannot_read_leaves_service(four: FourCards, fault: str, name: str) -> None:
    """Threat model: a card cannot stay in service while its I/O fails or hangs."""
    four.faulty.fault(*fault.split())
    four.use_until_out_of_service()
    assert four.status().fault == name
    assert all(count_hits(four.client, store_blocks(four.client, 1, 100)) for _ in range(400))
    four.assert_stays_out_until_cleared()


@pytest.mark.parametrize("settings", [{"io_timeout_ms": 1000}])
@pytest.mark.parametrize("operation", ["file-read", "file-write"])
@pytest.mark.gate
def test_hung_drive_stays_out_until_its_io_works(four: FourCards, operation: str) -> None:
    """Threat model: a card cannot stay in service while its I/O fails or hangs."""
    four.faulty.fault(operation, "hang")
    four.use_until_out_of_service()
    assert four.status().fault == "hung"
    four.assert_stays_out_until_cleared()
    assert count_hits(four.client, four.blocks[FAULTY]) == BLOCKS_PER_CARD


def test_change_from_sick_to_healthy_still_needs_a_probe(four: FourCards) -> None:
    # "Key exists", which is an error unless the Store is conditional.
    four.faulty.fault("store", "error", "status=0x89")
    four.use_until_out_of_service()
    for _ in range(2):
        probes = four.faulty.hits()
        for routable in (False, True):
            plan = [TestCard.of(four.faulty, routable=routable), *map(TestCard.of, four.cards[1:])]
            four.dataplane.apply(plan, wait_active=False)
        wait_until(lambda: four.faulty.hits() > probes, "a probe", 10)  # noqa: B023
        assert not four.status().active


def test_damaged_values_do_not_take_a_working_card_out_of_service(four: FourCards) -> None:
    """Threat model: a tenant cannot open a card's circuit breaker with damaged data."""
    with four.faulty.host() as host:
        queue = host.queue()
        for key in queue.list_keys():
            assert queue.store(key, os.urandom(200)).code == 0
    assert count_hits(four.client, four.blocks[FAULTY]) == 0
    wait_until(lambda: four.commands("delete") >= BLOCKS_PER_CARD + PROBE_VALUES, "a probe to finish")
    assert four.status().active
    assert not four.dataplane.running.events("card_circuit_opened")


def test_lost_value_that_the_card_keeps_is_deleted_and_starts_a_probe(four: FourCards) -> None:
    four.faulty.fault("retrieve", "error", "status=0x88", "count=1")
    lost = dict([next(iter(four.blocks[FAULTY].items()))])
    assert count_hits(four.client, lost) == 0
    wait_until(lambda: four.commands("delete") > PROBE_VALUES, "a probe to finish")
    assert four.client.match_prefix(list(lost)) == 0
    assert not four.dataplane.running.events("card_circuit_opened")


def tear_values(file: Path, payloads: Iterable[bytes]) -> None:
    """Zero a page in the middle of each value, like a write that a power cut has lost."""
    with file.open("r+b") as opened, mmap.mmap(opened.fileno(), 0) as data:
        for payload in payloads:
            start = data.find(payload[4096:8192])
            assert start > 0
            data[start : start + 4096] = bytes(4096)


@pytest.mark.gate
def test_torn_values_cost_only_their_own_chats(
    tmp_path: Path, loopback_net: LoopbackNet, backend: str
) -> None:
    file = tmp_path / "card.data"
    with (
        Card(tmp_path / "card", loopback_net.host(11), extra=("--file", str(file))) as card,
        Dataplane(tmp_path, loopback_net, storage_backend=backend) as dataplane,
        dataplane.client(strict=False) as client,
    ):
        dataplane.apply([TestCard.of(card)])
        intact = store_blocks(client, 8, 16_384)
        torn = [store_blocks(client, 10, 16_384) for _ in range(6)]
        tear_values(file, (payload for chat in torn for payload in chat.values()))
        for chat in torn:
            assert (count_hits(client, chat), count_hits(client, intact)) == (0, len(intact))
        wait_until(lambda: card.stats()["commands"]["delete"] >= PROBE_VALUES, "a probe to finish")
        for chat in torn:
            assert client.match_prefix(list(chat)) == 0
            assert set(client.put(list(chat), list(chat.values()))) == {Status.OK}
            assert count_hits(client, chat) == len(chat)
        assert not dataplane.running.events("card_circuit_opened")
        assert not card.events("drive_failed")


@pytest.mark.parametrize("settings", [{"lookup_timeout_ms": 200}])
def test_slow_card_delays_only_its_own_chats(four: FourCards) -> None:
    """Threat model: a card cannot delay other cards' dialogs by being steadily slow."""

    def is_slow() -> bool:
        four.client.match_prefix(random_keys(1))
        return four.status().fault == "slow"

    mark = mark_logs()
    four.faulty.fault("io", "delay", "ms=400")
    wait_until(is_slow, "the card to be judged slow")
    four.dataplane.running.wait_event("card_slow", after=mark, where=lambda event: event["serial"] == FAULTY)
    own = dict([next(iter(four.blocks[FAULTY].items()))])
    assert four.client.match_prefix(list(own)) == count_hits(four.client, own) == 1

    timeouts, puts = four.dataplane.counter("lookup_timeouts"), four.status().metrics["puts_total"]
    for _ in range(100):
        keys = random_keys(2)
        assert four.client.put(keys[:1], [b"block"]) == [Status.OK]
        four.client.match_prefix(keys)
    # Waiting would time out 200 times. On a loaded machine a healthy card does so now and then.
    assert four.dataplane.counter("lookup_timeouts") - timeouts < 20
    assert four.status().metrics["puts_total"] == puts
    assert four.status().active

    four.faulty.fault("clear")
    wait_until(lambda: not four.status().fault, "recovery without traffic")
    assert not four.dataplane.running.events("card_circuit_opened")


@pytest.mark.parametrize("settings", [{"lookup_timeout_ms": 200}])
def test_slow_drive_is_named_and_keeps_its_hits(four: FourCards) -> None:
    four.faulty.fault("file-read", "delay", "ms=800")
    own = dict([next(iter(four.blocks[FAULTY].items()))])

    def is_slow() -> bool:
        assert count_hits(four.client, own) == 1
        return four.status().fault == "slow"

    wait_until(is_slow, "the card to be judged slow")
    puts = four.status().metrics["puts_total"]
    for _ in range(40):
        store_blocks(four.client, 1, 100)
    assert four.status().metrics["puts_total"] == puts
    four.faulty.fault("clear")
    wait_until(lambda: not four.status().fault, "recovery without traffic")


@pytest.mark.parametrize("settings", [{"io_timeout_ms": 60_000}])
def test_card_that_is_busy_with_a_restore_keeps_its_hits(four: FourCards) -> None:
    """Threat model: a tenant cannot starve other tenants with a flood of frames or a large restore."""
    [key, *others] = four.blocks[FAULTY]
    buffers = region_buffers(four.client, 1000, len(four.blocks[FAULTY][key]))
    four.faulty.fault("file-read", "hang")
    restore = four.client.submit_get([key] * len(buffers), buffers)
    wait_until(lambda: four.status().metrics["queue_depth"] >= 480, "the restore to fill the queue")
    assert four.client.match_prefix(others) == len(others)
    four.faulty.fault("clear")
    assert {result.status for result in restore.result()} == {Status.OK}


@pytest.mark.parametrize("accepted", [0, 1], ids=["admin-queue", "io-queues"])
def test_connection_limit_is_named(
    tmp_path: Path, loopback_net: LoopbackNet, backend: str, accepted: int
) -> None:
    with (
        Card(tmp_path / "card", loopback_net.host(11), extra=("--max-connections", "4")) as card,
        ExitStack() as other_hosts,
        Dataplane(tmp_path, loopback_net, storage_backend=backend) as dataplane,
    ):
        for _ in range(4 - accepted):
            other_hosts.enter_context(card.host())
        mark = mark_logs()
        dataplane.apply([TestCard.of(card)], wait_active=False)
        event = dataplane.running.wait_event("card_state", after=mark, where=lambda event: event["fault"])
        assert event["fault"] == dataplane.card(card.serial).fault == "connection-limit"
        assert "--max-connections" in event["reason"]
        other_hosts.close()
        dataplane.wait_active({card.serial})
