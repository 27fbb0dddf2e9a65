"""With `--max-age`, a search of a card's drives and memory finds no marker of an expired value."""

from __future__ import annotations

import itertools
import json
import re
import struct
import threading
import time
from collections.abc import Iterable, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

import pytest

from bench.drives import throttled_drives
from tests.formats import card as card_format
from tests.formats.recording import load
from tests.support import nvme_tcp as nvme
from tests.support.addresses import LoopbackNet
from tests.support.local_reads import needs_throttles
from tests.support.procs import START, Program, wait_until
from tests.support.server_user import UNATTENDED, token_in
from tests.support.softcard import Card, card_cli, softcard_program

MIB = 1 << 20
MARKER = re.compile(rb"<marker (\d{7})>")
HOUR_MS = 3_600_000
# A card with this limit serves a value for 30 hours, and starts to erase it after 31.
LONG_LIMIT = "--max-age=115200"
SIZES = (160, 6000, 40_000, 200_000)


def marked(number: int) -> bytes:
    return b"<marker %07d>" % number * (SIZES[number % len(SIZES)] // 16)


def store(queue: nvme.Queue, number: int, *, age_ms: int = 0, key: bytes | None = None) -> None:
    value = marked(number)
    in_capsule = len(value) <= 8192
    entry = bytearray(nvme.kv(nvme.STORE, key or b"%d" % number, len(value), in_capsule=in_capsule))
    struct.pack_into("<Q", entry, 48, age_ms)
    assert not queue.command(bytes(entry), value, in_capsule).status


def churn(card: Card) -> None:
    """Overflow the card, so that it holds live, overwritten, deleted, evicted and copied values."""
    with card.host() as host:
        queue = host.queue()
        for number in range(400):
            store(queue, number)
            store(queue, 1000 + number, key=b"overwritten")
            if number % 7 == 0:
                queue.delete(b"%d" % number)
            for hot in range(2, number, 24):
                queue.exist(b"%d" % hot)


def markers_in(files: Iterable[Path]) -> set[int]:
    return {int(number) for file in files for number in set(MARKER.findall(file.read_bytes()))}


def markers_in_memory(pid: int) -> set[int]:
    found: set[int] = set()
    with Path(f"/proc/{pid}/mem").open("rb", buffering=0) as memory:
        for line in Path(f"/proc/{pid}/maps").read_text(encoding="utf-8").splitlines():
            addresses, permissions = line.split()[:2]
            begin, end = (int(address, 16) for address in addresses.split("-"))
            if permissions != "rw-p" or end - begin > 256 * MIB:  # Sanitizers map terabytes.
                continue
            try:
                memory.seek(begin)
                found.update(map(int, set(MARKER.findall(memory.read(end - begin)))))
            except OSError:  # The card has just unmapped the range.
                continue
    return found


def start(directory: Path, drives: Sequence[Path], *options: str, launcher: Sequence[str] = ()) -> Card:
    extra = [*(f"--file={drive}" for drive in drives), "--max-value=256K", "--threads=2", *options]
    capacity = str(12 * MIB // max(1, len(drives)))
    address = LoopbackNet.pick().host(1)
    return Card(directory / "state", address, capacity=capacity, extra=extra, launcher=launcher)


@pytest.mark.parametrize(
    ("kind", "count", "options"),
    [
        ("file", 1, ()),
        ("file", 3, ("--direct",)),
        pytest.param("device", 1, (), marks=needs_throttles()),
        pytest.param("device", 2, ("--direct",), marks=needs_throttles()),
    ],
)
def test_idle_card_erases_every_kind_of_value(
    tmp_path: Path, kind: str, count: int, options: Sequence[str]
) -> None:
    with ExitStack() as stack:
        drives = [tmp_path / f"drive{number}" for number in range(count)]
        if kind == "device":
            drives = stack.enter_context(throttled_drives(count, 12 * MIB)).paths
        with start(tmp_path, drives, LONG_LIMIT, *options) as card:
            churn(card)
            stats = card.stats()
            assert stats["evictions"] > 0
            assert stats["moves"] > 0
        assert markers_in(drives)
        reserved = [drive.stat().st_blocks for drive in drives]

        with start(tmp_path, drives, "--max-age=2", *options) as card:
            churn(card)
            wait_until(lambda: card.stats()["age"]["oldest_ms"] == 0, "the card to erase everything")
            assert card.stats()["keys"] == 0
            assert card.stats()["corrupt"] == 0
            assert not markers_in(drives)
        assert all(drive.stat().st_blocks >= 0.99 * was for drive, was in zip(drives, reserved, strict=True))


@pytest.mark.root
@pytest.mark.parametrize("has_file", [False, True])
def test_no_buffer_keeps_an_expired_value(tmp_path: Path, has_file: bool) -> None:
    drives = [tmp_path / "drive"] if has_file else []
    with start(tmp_path, drives, "--max-age=2") as card, card.host() as host:
        queue = host.queue()
        for number in range(40):
            store(queue, number)
            queue.retrieve(b"%d" % number, MIB // 4)
            queue.retrieve(b"%d" % number, 64)
        wait_until(lambda: card.stats()["age"]["oldest_ms"] == 0, "the card to erase everything")
        assert not queue.list_keys()
        wait_until(lambda: not markers_in_memory(card.pid), "no marker in the card's memory")


@pytest.mark.parametrize("has_file", [False, True])
def test_stores_and_retrieves_carry_the_age(tmp_path: Path, has_file: bool) -> None:
    drives = [tmp_path / "drive"] if has_file else []
    with start(tmp_path, drives, LONG_LIMIT) as card, card.host() as host:
        queue = host.queue()
        store(queue, 1, age_ms=20 * HOUR_MS)
        packed = queue.retrieve(b"1", MIB // 4).result >> 32
        assert 20 * HOUR_MS <= (packed & 0x7FF) << (packed >> 11) < 21 * HOUR_MS
        report = struct.unpack_from("<8s3QI", host.admin.identify(5, nsid=1, csi=1).data, 3984)
        assert report[:3] == (b"AKVMXAGE", 32 * HOUR_MS, 30 * HOUR_MS)
        assert 20 * HOUR_MS <= report[3] < 21 * HOUR_MS

        store(queue, 2, age_ms=30 * HOUR_MS, key=b"1")
        assert not queue.list_keys()
        assert 2 not in markers_in(drives)


@pytest.mark.parametrize("options", [(), ("--direct",)])
def test_kill_at_any_moment_of_the_expiry_leaves_nothing(tmp_path: Path, options: Sequence[str]) -> None:
    """Half of the values expire under the shorter limit, and the others must survive every kill."""
    drives = [tmp_path / "drive0", tmp_path / "drive1"]
    with start(tmp_path, drives, LONG_LIMIT, *options) as card, card.host() as host:
        queue = host.queue()
        young = {number for number in range(60, 120) if number % 3}
        for number in range(120):
            store(queue, number, age_ms=0 if number in young else 20 * HOUR_MS)
        queue.delete(b"10")
    written = [drive.read_bytes() for drive in drives]
    shorter = ("--max-age=36000", *options)
    command = [softcard_program(), "serve", "--id=xdp0", f"--serial={card.serial}", f"--nqn={card.nqn}"]
    command += ["--listen=127.0.0.1:0", f"--state-dir={card.state_dir}", "--capacity=6M", "--max-value=256K"]
    command += [*shorter, *(f"--file={drive}" for drive in drives)]

    for delay_ms in (0, 1, 2, 3, 5, 8, 12, 18, 27, 40):
        for drive, content in zip(drives, written, strict=True):
            drive.write_bytes(content)
        with Program(command, name="killed-card") as killed:
            killed.wait_event("store_recovered", after=START)
            time.sleep(delay_ms / 1000)
            killed.kill()
        with start(tmp_path, drives, *shorter) as card, card.host() as host:
            assert markers_in(drives) == young
            queue = host.queue()
            assert set(map(int, queue.list_keys())) == young
            assert all(queue.retrieve(b"%d" % n, MIB // 4).data == marked(n) for n in young)


def test_kill_of_a_serving_card_during_its_expiry_leaves_nothing(tmp_path: Path) -> None:
    """The card erases each value 750 ms after its Store, while further Stores arrive."""
    drives = [tmp_path / "drive"]
    for kill_after_s in (0.78, 0.85, 1.0, 1.2):
        with start(tmp_path, drives, "--max-age=1", "--direct") as card, card.host() as host:
            assert not markers_in(drives)
            queue = host.queue()
            killer = threading.Timer(kill_after_s, card.kill)
            killer.start()
            with suppress(OSError, EOFError):
                for number in itertools.count():
                    store(queue, number)
                    time.sleep(0.005)
            killer.join()
        time.sleep(1)
    with start(tmp_path, drives, "--max-age=1", "--direct"):
        assert not markers_in(drives)


def test_failing_erase_is_reported_until_it_succeeds(tmp_path: Path) -> None:
    drives = [tmp_path / "drive"]
    with start(tmp_path, drives, "--max-age=2") as card, card.host() as host:
        queue = host.queue()

        def has_failed_in_time() -> bool:
            card.fault("clear")
            store(queue, 1)
            card.fault("file-write", "error")
            return bool(card.stats()["age"]["oldest_ms"])

        wait_until(has_failed_in_time, "a fault while the card holds a value")
        card.wait_event("erase_failed", after=START)
        wait_until(lambda: card.stats()["age"]["oldest_ms"] > 2000, "an overdue value")
        assert card.stats()["age"]["erase_errno"]
        assert not queue.list_keys()
        card.fault("clear")
        wait_until(lambda: not card.stats()["age"]["erase_errno"], "a successful erase")
        assert not markers_in(drives)


@pytest.mark.parametrize("layout", card_format.LAYOUTS)
def test_first_limit_on_a_recorded_card_needs_a_confirmation(tmp_path: Path, layout: str) -> None:
    recorded = load(card_format.FORMAT.file.with_name("card-9.json"))["cards"][layout]
    files = card_format.unpack(recorded["files"], tmp_path)
    start_card = partial(card_format.start_card, files, *card_format.LAYOUTS[layout][1])
    with pytest.raises(AssertionError, match="the age of the blocks is unknown") as refusal:
        start_card(LONG_LIMIT)
    with start_card() as card:
        assert card_format.contents(card) == recorded["values"]
    assert "max_age" not in json.loads(card_cli("inspect", str(files[0])).stdout)

    with start_card(LONG_LIMIT, token_in(str(refusal.value))) as card:
        assert not card_format.contents(card)
        assert not any(b"value 4 " in file.read_bytes() for file in files)
    assert json.loads(card_cli("inspect", str(files[0])).stdout)["max_age"] == 115200


def test_unattended_card_serves_without_an_unconfirmed_limit(tmp_path: Path) -> None:
    drives = [tmp_path / "drive"]
    with start(tmp_path, drives) as card, card.host() as host:
        store(host.queue(), 1)
    unit = ["env", *(f"{name}={value}" for name, value in UNATTENDED.items())]
    with start(tmp_path, drives, LONG_LIMIT, launcher=unit) as card:
        stats = card.stats()
        assert (stats["keys"], stats["age"]) == (1, None)
