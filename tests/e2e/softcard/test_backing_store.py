"""Software card with a slow or failing backing file, direct I/O, block devices and many hosts."""

from __future__ import annotations

import random
import subprocess
import threading
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest

from controlplane.server.drives.listing import choose_cards
from controlplane.server.errors import ServerError
from tests.support import nvme_tcp as nvme
from tests.support.addresses import LoopbackNet
from tests.support.nvme_tcp import Host
from tests.support.prerequisites import require_programs
from tests.support.procs import wait_until
from tests.support.server_user import token_in
from tests.support.softcard import Card, card_cli, list_cards

MIB = 1 << 20
VALUE = bytes(range(256)) * 256


@pytest.fixture(params=[(), ("--direct",)], ids=["page-cache", "direct"])
def card(request: pytest.FixtureRequest, tmp_path: Path, loopback_net: LoopbackNet) -> Iterator[Card]:
    extra = ("--file", str(tmp_path / "card.data"), *request.param)
    with Card(tmp_path / "cards", loopback_net.host(1), extra=extra) as card:
        yield card


class TestSlowDisk:
    def test_hung_read_blocks_only_its_command(self, card: Card) -> None:
        with card.host() as host:
            slow, healthy = host.queue(), host.queue()
            assert healthy.store(b"key", VALUE).status == 0
            card.fault("file-read", "hang", "count=1")
            late = slow.submit(nvme.kv(nvme.RETRIEVE, b"key", len(VALUE)))
            wait_until(lambda: card.hits() == 1, "the read hangs")
            assert slow.retrieve(b"key", len(VALUE)).data == VALUE, "on the same queue"
            assert healthy.retrieve(b"key", len(VALUE)).data == VALUE
            assert healthy.store(b"new", VALUE).status == 0
            assert late not in slow.completed
            assert card.stats()["store_waiting"] == 1
            card.fault("clear")
            assert slow.complete(late)[1].data == VALUE

    def test_hung_write_does_not_block_reads(self, card: Card) -> None:
        with card.host() as host:
            slow, healthy = host.queue(), host.queue()
            assert healthy.store(b"key", VALUE).status == 0
            card.fault("file-write", "hang", "count=1")
            late = slow.submit(nvme.kv(nvme.STORE, b"new", len(VALUE)), VALUE, in_capsule=False)
            slow.serve_r2t()
            wait_until(lambda: card.hits() == 1, "the write hangs")
            assert healthy.retrieve(b"key", len(VALUE)).data == VALUE
            assert healthy.exist(b"new") == nvme.KEY_ABSENT
            assert host.admin.identify(0x01).status == 0
            assert card.stats()["receive_bytes"] == len(VALUE), "held until the value is written"
            card.fault("clear")
            assert slow.complete(late)[1].status == 0
            assert healthy.retrieve(b"new", len(VALUE)).data == VALUE
            assert card.stats()["receive_bytes"] == 0

    def test_queued_capsules_are_bounded(self, card: Card) -> None:
        """A connection stops reading at 32 MiB of queued capsules and resumes once they are written."""
        value = VALUE * 4
        with card.host() as host:
            queue, healthy = host.queue(sqsize=255), host.queue()
            card.fault("file-write", "hang", "count=1")
            entry = nvme.kv(nvme.STORE, b"key", len(value), in_capsule=True)
            sender = threading.Thread(
                target=lambda: [queue.submit(entry, value) for _ in range(160)], daemon=True
            )
            sender.start()
            wait_until(lambda: card.stats()["store_waiting"] == 128, "32 MiB wait")
            assert healthy.exist(b"key") == nvme.KEY_ABSENT, "another connection"
            assert card.stats()["store_waiting"] == 128
            card.fault("clear")
            assert all(queue.complete()[1].status == 0 for _ in range(160))
            sender.join()

    def test_disconnect_during_file_read_leaks_nothing(self, card: Card) -> None:
        with card.host() as host:
            queue = host.queue()
            assert queue.store(b"key", VALUE).status == 0
            card.fault("file-read", "hang")
            queue.submit(nvme.kv(nvme.RETRIEVE, b"key", len(VALUE)))
            wait_until(lambda: card.hits() == 1, "the read hangs")
        card.wait_connections(0)
        card.fault("clear")
        wait_until(lambda: card.stats()["store_waiting"] == 0, "the read has raised")
        with card.host() as host:
            assert host.queue().retrieve(b"key", len(VALUE)).data == VALUE

    def test_stops_despite_hung_read(self, card: Card) -> None:
        with card.host() as host:
            queue = host.queue()
            assert queue.store(b"key", VALUE).status == 0
            card.fault("file-read", "hang")
            queue.submit(nvme.kv(nvme.RETRIEVE, b"key", len(VALUE)))
            wait_until(lambda: card.hits() == 1, "the read hangs")
            result = card_cli("ctl", "--state-dir", str(card.state_dir), "--id", card.card_id, "stop")
            assert (result.returncode, card.wait_exit()) == (0, 0)

    def test_write_errors_map_to_nvme_status(self, card: Card) -> None:
        with card.host() as host:
            queue = host.queue()
            assert queue.store(b"key", VALUE).status == 0
            card.fault("file-write", "error", "error=ENOSPC", "count=1")
            assert queue.store(b"new", VALUE).code == 0x81
            wait_until(lambda: queue.store(b"later", VALUE).status == 0, "the card finds space again")
            card.fault("file-write", "error", "error=EIO")
            assert queue.store(b"new", VALUE).code == 0x06
            assert queue.retrieve(b"key", len(VALUE)).data == VALUE
            card.fault("clear")
            assert queue.store(b"new", VALUE).status == 0


@pytest.mark.gate
def test_idle_cards_report_failed_drives_and_their_recovery(
    tmp_path: Path, loopback_net: LoopbackNet
) -> None:
    """One card per fault, all at once, because a hang takes 10 s to count."""
    hung = "I/O has hung for more than 10 s"
    cases = {
        "file-write error error=EIO": "writes fail: Input/output error",
        "file-write error error=ENOSPC": None,
        "file-write torn": "writes fail: Input/output error",
        "file-read error error=EIO": "reads fail: Input/output error",
        "file-write hang": hung,
        "file-read hang": hung,
        "file-write hang count=1": hung,
        "file-read error count=1": None,
        "file-write delay ms=1500": None,
    }

    def drive_errors() -> dict[str, str]:
        return {card["id"]: card["drive_error"] for card in list_cards(tmp_path) if "drive_error" in card}

    with ExitStack() as stack:
        cards, expected = [], {}
        for number, (fault, error) in enumerate(cases.items()):
            name, file = f"xdp{number}", tmp_path / f"{number}.data"
            card = Card(
                tmp_path,
                loopback_net.host(1),
                card_id=name,
                serial=name,
                capacity="1M",
                extra=("--file", str(file)),
            )
            cards.append(stack.enter_context(card))
            queue = stack.enter_context(card.host()).queue()
            assert queue.store(b"key", b"value").status == 0
            card.fault(*fault.split())
            if "count" in fault:
                queue.submit(nvme.kv(nvme.DELETE if "write" in fault else nvme.RETRIEVE, b"key", 5))
            if error:
                expected[name] = f"{file}: {error}"
        wait_until(lambda: drive_errors() == expected, "every failed drive is listed", 60, every=0.2)
        for card in cards:
            assert card.stats()["state"] == "running"
            card.fault("clear")
        wait_until(lambda: not drive_errors(), "every drive has recovered", every=0.2)
        assert {
            card.card_id for card in cards if any(e["event"] == "drive_failed" for e in card.events())
        } == set(expected)


class TestKill:
    def test_direct_io_values_survive(self, tmp_path: Path, loopback_net: LoopbackNet) -> None:
        extra = ("--file", str(tmp_path / "card.data"), "--direct")
        values = {b"k%d" % n: random.Random(n).randbytes(n * 4001) for n in range(30)}
        with Card(tmp_path / "cards", loopback_net.host(1), extra=extra) as card, card.host() as host:
            queue = host.queue()
            for key, value in values.items():
                assert queue.store(key, value).status == 0
            card.kill()
        with Card(tmp_path / "cards", loopback_net.host(1), extra=extra) as card, card.host() as host:
            queue = host.queue()
            for key, value in values.items():
                assert queue.retrieve(key, MIB).data == value
            assert card.events("store_recovering")[0]["segments_done"] == 0
            (recovered,) = card.events("store_recovered")
            assert recovered["keys"] == len(values)


class TestDevice:
    def test_block_device_values_survive_kill(self, tmp_path: Path, loopback_net: LoopbackNet) -> None:
        image = tmp_path / "image"
        with image.open("wb") as stream:
            stream.truncate(64 * MIB)
        with LoopDevice(image) as device:
            extra = ("--file", device, "--direct")
            with Card(tmp_path / "a", loopback_net.host(1), capacity="60M", extra=extra) as card:
                with card.host() as host:
                    assert host.queue().store(b"key", VALUE).status == 0
                card.kill()
            again = Card(tmp_path / "a", loopback_net.host(1), capacity="60M", extra=extra)
            with again as card, card.host() as host:
                assert host.queue().retrieve(b"key", len(VALUE)).data == VALUE
                assert card.events("store_recovered")

    def test_grows_only_into_blank_space(self, tmp_path: Path, loopback_net: LoopbackNet) -> None:
        image = tmp_path / "image"
        with image.open("wb") as stream:
            stream.truncate(64 * MIB)
            stream.seek(50 * MIB)
            stream.write(b"another volume")
        with LoopDevice(image) as device:
            for wanted, expected in [(32, 32), (16, 16), (48, 48), (64, 48)]:
                extra = ("--file", device, "--direct")
                start = partial(Card, tmp_path / "cards", loopback_net.host(1), capacity=f"{wanted}M")
                confirmation = []
                if wanted == 16:
                    with pytest.raises(AssertionError, match="--capacity was lowered") as refusal:
                        start(extra=extra)
                    confirmation.append(token_in(str(refusal.value)))
                card = start(extra=[*extra, *confirmation])
                with card, card.host() as host:
                    assert card.stats()["capacity"] == expected * MIB
                    queue = host.queue()
                    for number in range(2 * wanted):
                        assert queue.store(b"k%d" % number, VALUE * 8).status == 0
            assert card.events("capacity_unavailable")
            with pytest.raises(ServerError, match="other data"):
                choose_cards([Path(device)], 64 * MIB, tmp_path)
        assert image.read_bytes()[50 * MIB :].rstrip(b"\0") == b"another volume"

    def test_rejects_non_blank_device(self, tmp_path: Path, loopback_net: LoopbackNet) -> None:
        image = tmp_path / "image"
        with image.open("wb") as stream:
            stream.truncate(64 * MIB)
            stream.seek(1024)
            stream.write(b"a file system's superblock")
        before = image.read_bytes()
        with LoopDevice(image) as device:
            result = card_cli(
                *("serve", "--id", "xdp0", "--serial", "L0P0", "--nqn", "nqn.2024-01.io.akv.test:x"),
                *("--listen", f"{loopback_net.host(1)}:0", "--state-dir", str(tmp_path / "cards")),
                *("--capacity", "60M", "--file", device),
            )
        assert (result.returncode, "is not a card file" in result.stderr) == (1, True)
        assert image.read_bytes() == before


class LoopDevice:
    """Attach a loop device to a file, or skip the test if that is not possible."""

    def __init__(self, image: Path) -> None:
        require_programs("losetup")
        result = subprocess.run(
            ["losetup", "--find", "--show", str(image)], capture_output=True, text=True, check=False
        )
        if result.returncode != 0:
            pytest.skip(f"no loop device: {result.stderr.strip()}")
        self.device = result.stdout.strip()

    def __enter__(self) -> str:
        return self.device

    def __exit__(self, *_: object) -> None:
        subprocess.run(["losetup", "--detach", self.device], check=True)


def test_many_gateways(tmp_path: Path, loopback_net: LoopbackNet) -> None:
    """64 controllers with 8 I/O queues each, all in use at once."""
    with Card(tmp_path, loopback_net.host(1)) as card:
        hosts: list[Host] = []
        try:
            for _ in range(64):
                hosts.append(card.host())
                for _ in range(8):
                    hosts[-1].queue(sqsize=31)
            assert (card.stats()["controllers"], card.stats()["connections"]) == (64, 64 * 9)
            queues = [queue for host in hosts for queue in host.queues]
            values = [bytes([number % 251]) * 4096 for number in range(len(queues))]
            sent = [
                queue.submit(nvme.kv(nvme.STORE, b"k%d" % number, 4096, in_capsule=True), values[number])
                for number, queue in enumerate(queues)
            ]
            assert all(queue.complete(cid)[1].status == 0 for queue, cid in zip(queues, sent, strict=True))
            reads = [queue.submit(nvme.kv(nvme.RETRIEVE, b"k%d" % n, 4096)) for n, queue in enumerate(queues)]
            for number, (queue, cid) in enumerate(zip(queues, reads, strict=True)):
                assert queue.complete(cid)[1].data == values[number]
        finally:
            for host in hosts:
                host.close()
        card.wait_connections(0)
