"""`akv serve` on four loop devices that fail, slow down, hang, leave and return, under verified load."""

from __future__ import annotations

import hashlib
import random
import signal
import subprocess
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

import akv_client
import pytest
from akv_client import Client, Status

from akv.v1 import cluster_pb2 as pb
from bench.drives import ThrottledDrives, loop_device, sparse_file, throttled_drives, unavailable_reason
from clustercli.session import Output, Session
from clustercli.target import Target
from tests.support.akv_command import START_TIMEOUT, start_akv_as_nobody
from tests.support.blocks import MIB, store_blocks
from tests.support.loop_devices import set_plugged
from tests.support.procs import START, Program, wait_until
from tests.support.server_user import token_in

pytestmark = [pytest.mark.root, pytest.mark.unavailable(unavailable_reason())]

DRIVE_BYTES = 256 * MIB
# Each block lies on all four drives, and all keys together never fill the card.
BLOCK_BYTES = MIB
LOAD_KEYS = 200
POLL_SECONDS = 0.5


@dataclass(frozen=True)
class Rig:
    directory: Path
    images: list[Path]
    devices: list[Path]
    throttle: ThrottledDrives

    @contextmanager
    def serve(self, *arguments: object, drive_wait: int | None = None) -> Iterator[Program]:
        """Run as another user, as the installed unit does. Every hit is read from the drives."""
        options = ["--dir", self.directory, "--memory-tier=off", *arguments]
        if drive_wait is not None:
            options.append(f"--drive-wait={drive_wait}")
        with start_akv_as_nobody("serve", *options, launcher=self.throttle.launcher) as server:
            try:
                server.wait_line("Ready", START_TIMEOUT, after=START)
                yield server
            finally:
                print(server.tail(100))

    def token_for(self, *arguments: object) -> str:
        """Return the option that confirms a start which is refused without it."""
        with start_akv_as_nobody("serve", "--dir", self.directory, *arguments) as refused:
            assert refused.wait_exit(START_TIMEOUT) == 2
        return token_in(refused.tail())

    def connect(self) -> Client:
        return akv_client.connect(str(self.directory / "gateway.sock"), namespace="test", timeout=60)

    @property
    def session(self) -> Session:
        return Session(Target(f"unix:{self.directory}/server.sock"), Output.JSON, START_TIMEOUT)

    def alarms(self) -> list[tuple[str, str]]:
        response = self.session.call("alarms", pb.ListAlarmsRequest())
        return [(alarm.name, alarm.text) for alarm in response.alarms]

    def wait_alarm(self, name: str, drive: Path) -> None:
        def is_raised() -> bool:
            return any(alarm == name and str(drive) in text for alarm, text in self.alarms())

        wait_until(is_raised, f"{name} names {drive}", START_TIMEOUT, every=POLL_SECONDS)

    def wait_serving(self, drives: int) -> str:
        """Wait until the only card serves from that many drives, and return its serial."""

        def serving() -> str | None:
            [card] = self.session.call("stats", pb.GetCardUsageRequest()).cards
            is_sick = any(name == "card-sick" for name, _ in self.alarms())
            return None if is_sick or round(card.capacity_bytes / DRIVE_BYTES) != drives else card.xdp_serial

        return wait_until(serving, f"the card serves from {drives} drives", START_TIMEOUT, every=POLL_SECONDS)


@pytest.fixture
def rig(short_path: Path, tmp_path: Path) -> Iterator[Rig]:
    short_path.chmod(0o755)
    images = [sparse_file(tmp_path / f"drive{number}", DRIVE_BYTES) for number in range(4)]
    with ExitStack() as stack:
        devices = [stack.enter_context(loop_device(image)) for image in images]
        throttle = stack.enter_context(throttled_drives(0, 0))
        stack.callback(throttle.limit, *devices)
        yield Rig(short_path, images, devices, throttle)


def read_verified(client: Client, key: bytes, value: bytes) -> bool:
    """Return True for a hit, which must have the right bytes."""
    buffer = bytearray(len(value))
    [result] = client.get([key], [buffer])
    if result.status == Status.OK:
        is_right = buffer == value
        assert is_right, f"wrong block for {key!r}"
    return bool(result.status == Status.OK)


def wait_all_hit(client: Client, blocks: dict[bytes, bytes]) -> None:
    def all_hit() -> bool:
        return all(read_verified(client, key, value) for key, value in blocks.items())

    wait_until(all_hit, "every block hits", START_TIMEOUT, every=POLL_SECONDS)


@contextmanager
def verified_load(rig: Rig) -> Iterator[None]:
    """Read random blocks, and store those that miss. The load must hit again before the block ends."""
    stop = threading.Event()
    hit = threading.Event()

    def run(seed: int) -> None:
        generator = random.Random(seed)
        with rig.connect() as client:
            while not stop.wait(0.02):
                key = b"%d" % generator.randrange(LOAD_KEYS)
                value = hashlib.shake_128(key).digest(4093) * (BLOCK_BYTES // 4093)
                if read_verified(client, key, value):
                    hit.set()
                else:
                    client.put([key], [value])

    with ThreadPoolExecutor() as pool:
        runs = [pool.submit(run, seed) for seed in range(2)]
        try:
            assert hit.wait(START_TIMEOUT)
            yield
            hit.clear()
            assert hit.wait(START_TIMEOUT)
        finally:
            stop.set()
            for finished in runs:
                finished.result()


@pytest.mark.gate
def test_late_and_pulled_drives_cost_no_blocks(rig: Rig) -> None:
    late, pulled, renamed = rig.devices[:3]
    with rig.serve(*rig.devices), rig.connect() as client:
        serial = rig.wait_serving(4)
        blocks = store_blocks(client, 16, BLOCK_BYTES)

    set_plugged(late, plugged=False)
    with ExitStack() as spare, rig.serve() as server, rig.connect() as client:
        assert str(late) in server.wait_line("NOT SERVING", after=START)
        set_plugged(late, plugged=True)
        wait_all_hit(client, blocks)
        with verified_load(rig):
            set_plugged(pulled, plugged=False)
            rig.wait_alarm("card-sick", pulled)
            set_plugged(pulled, plugged=True)
            assert rig.wait_serving(4) == serial
            wait_all_hit(client, blocks)

            set_plugged(renamed, plugged=False)
            rig.wait_alarm("card-sick", renamed)
            new_name = spare.enter_context(loop_device(rig.images[2]))
            assert rig.wait_serving(4) == serial
            wait_all_hit(client, blocks)
        [card] = rig.session.call("cards", pb.ListCardsRequest()).cards
        assert card.places[0].drives[str(new_name)] == "in-use"

        def local_reads() -> list[str]:
            checks = rig.session.call("doctor_host", pb.CheckHostRequest()).checks
            return [check.text.partition(",")[0] for check in checks if check.name == "local-reads"]

        # The check is absent until the card has passed its drives to the gateway.
        assert wait_until(local_reads, "the state of local reads") == ["on"]


def test_slow_drive_raises_an_alarm_and_costs_no_block(rig: Rig) -> None:
    slow = rig.devices[2]
    with rig.serve(*rig.devices, drive_wait=5), rig.connect() as client:
        blocks = store_blocks(client, 16, BLOCK_BYTES)
        with verified_load(rig):
            rig.throttle.limit(*rig.devices, bytes_per_s=28 * MIB)
            rig.throttle.limit(slow, bytes_per_s=4 * MIB)
            rig.wait_alarm("drive-slow", slow)
            time.sleep(20)  # The fault lasts for several times the wait.
            wait_all_hit(client, blocks)
            rig.throttle.limit(*rig.devices)
            wait_until(lambda: not rig.alarms(), "the alarm clears", START_TIMEOUT, every=POLL_SECONDS)
        rig.wait_serving(4)


def test_stall_costs_no_block_at_default_settings(rig: Rig) -> None:
    stalled = rig.devices[1]
    with rig.serve(*rig.devices), rig.connect() as client:
        blocks = store_blocks(client, 16, BLOCK_BYTES)
        with verified_load(rig):
            rig.throttle.limit(stalled, bytes_per_s=1)
            rig.wait_alarm("card-sick", stalled)
            time.sleep(70)  # The fault outlasts Linux's abort and reset of a drive.
            rig.throttle.limit(stalled)
            wait_all_hit(client, blocks)
        rig.wait_serving(4)


@pytest.mark.gate
def test_dead_drive_is_dropped_and_it_or_its_replacement_rejoins_the_card(rig: Rig, tmp_path: Path) -> None:
    dead, *others = rig.devices
    with rig.serve(*rig.devices, drive_wait=5), verified_load(rig):
        serial = rig.wait_serving(4)
        set_plugged(dead, plugged=False)
        assert rig.wait_serving(3) == serial
        rig.wait_alarm("drive-unused", dead)
        assert str(dead) in [
            alarm.subject for alarm in rig.session.call("alarms", pb.ListAlarmsRequest()).alarms
        ]
        with rig.connect() as client:
            blocks = store_blocks(client, 16, BLOCK_BYTES)

    with rig.serve(*rig.devices), rig.connect() as client:
        wait_all_hit(client, blocks)
        rig.wait_alarm("drive-unused", dead)

    with rig.serve(*others):
        assert rig.wait_serving(3) == serial
        assert not rig.alarms()

    set_plugged(dead, plugged=True)
    with loop_device(sparse_file(tmp_path / "replacement", 2 * DRIVE_BYTES)) as replacement:
        for drive in (dead, replacement):
            # The repaired drive works again, so replacing it is a change that needs a confirmation.
            confirmation = [rig.token_for(*others, drive)] if drive == replacement else []
            with rig.serve(*others, drive, *confirmation) as server, verified_load(rig):
                assert "starts empty" in server.wait_line("Card:", after=START)
                assert rig.wait_serving(4) == serial
                assert not rig.alarms()


@pytest.mark.gate
def test_hung_drives_end_in_a_serving_card(rig: Rig) -> None:
    """One hangs while it serves, one while the server stops, and both when it starts again."""
    first, second = rig.devices[:2]
    with rig.serve(*rig.devices, drive_wait=5) as server:
        with verified_load(rig):
            serial = rig.wait_serving(4)
            rig.throttle.limit(first, bytes_per_s=1)
            assert rig.wait_serving(3) == serial
            rig.wait_alarm("drive-unused", first)
        rig.throttle.limit(second, bytes_per_s=1)
        rig.wait_alarm("card-sick", second)
        server.send_signal(signal.SIGTERM)
        assert server.wait_exit(START_TIMEOUT) == 0

    with rig.serve(drive_wait=5), verified_load(rig):
        assert rig.wait_serving(2) == serial
        rig.wait_alarm("drive-unused", second)


def test_erased_drives_at_stable_paths_serve_again(rig: Rig) -> None:
    links = [rig.directory / f"by-path{number}" for number in range(4)]
    for link, device in zip(links, rig.devices, strict=True):
        link.symlink_to(device)
    with rig.serve(*links):
        serial = rig.wait_serving(4)
    for device in rig.devices:
        subprocess.run(["blkdiscard", "--force", device], check=True, timeout=60)
    with rig.serve(), verified_load(rig):
        assert rig.wait_serving(4) == serial
        assert not rig.alarms()
