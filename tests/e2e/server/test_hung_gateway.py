"""A hung drive can keep a dead dataplane from being reaped. Its supervisors must replace it anyway."""

from __future__ import annotations

import signal
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import akv_client
import psutil
import pytest
from akv_client import Client

from bench.drives import loop_device, sparse_file
from tests.support.addresses import free_port
from tests.support.akv_command import START_TIMEOUT, start_akv_as_nobody
from tests.support.blocks import MIB, count_hits, region_buffers, store_blocks
from tests.support.dataplane import TestCard
from tests.support.local_reads import local_rig
from tests.support.procs import START, mark_logs, python_module, wait_until

pytestmark = [pytest.mark.root, pytest.mark.programs("mkfs.ext4", "fsfreeze")]

DRIVE_BYTES = 128 * MIB
# Each of two cards gets more than the drive's queue holds.
BLOCKS = 48


@dataclass(frozen=True)
class FreezableDrive:
    """A loop device with a short queue, whose image is on a file system of its own."""

    path: Path
    mount: Path

    @contextmanager
    def hung(self) -> Iterator[None]:
        """Freeze the file system. The write of the card's self-test then blocks the device's only worker."""
        in_flight = Path("/sys/block", self.path.name, "inflight")
        run("fsfreeze", "--freeze", self.mount)
        try:
            wait_until(lambda: in_flight.read_text().split()[1] != "0", "a write hangs")
            yield
        finally:
            run("fsfreeze", "--unfreeze", self.mount)


def run(*command: str | Path) -> None:
    subprocess.run(command, check=True, timeout=60)


@pytest.fixture
def drive(tmp_path: Path) -> Iterator[FreezableDrive]:
    mount = tmp_path / "mount"
    mount.mkdir()
    with ExitStack() as stack:
        disk = stack.enter_context(loop_device(sparse_file(tmp_path / "disk", 2 * DRIVE_BYTES)))
        run("mkfs.ext4", "-q", disk)
        run("mount", disk, mount)
        stack.callback(run, "umount", "--lazy", mount)
        path = stack.enter_context(loop_device(sparse_file(mount / "image", DRIVE_BYTES)))
        depth = Path("/sys/block", path.name, "queue/nr_requests")
        stack.callback(depth.write_text, depth.read_text())
        depth.write_text("4")
        yield FreezableDrive(path, mount)


def store_prompts(client: Client) -> dict[bytes, bytes]:
    return {key: value for _ in range(BLOCKS) for key, value in store_blocks(client, 1, MIB).items()}


def find_dataplane(supervisor: int) -> psutil.Process:
    for child in psutil.Process(supervisor).children():
        with suppress(psutil.NoSuchProcess):
            if "dataplane" in child.cmdline():
                return child
    raise AssertionError("no dataplane runs")


def is_unreapable(process: psutil.Process) -> bool:
    return process.is_running() and process.status() == psutil.STATUS_ZOMBIE and process.num_threads() > 1


def kill_while_reading(dataplane: psutil.Process, client: Client, blocks: Mapping[bytes, bytes]) -> None:
    def waits_for_the_drive() -> bool:
        for thread in dataplane.threads():
            with suppress(OSError):
                if "blk_mq_get_tag" in Path(f"/proc/{thread.id}/wchan").read_text():
                    return True
        return False

    for key, buffer in zip(blocks, region_buffers(client, len(blocks), MIB), strict=True):
        client.submit_get([key], [buffer])
    wait_until(waits_for_the_drive, "a thread waits for the drive's queue")
    dataplane.kill()
    wait_until(lambda: is_unreapable(dataplane), "the dataplane dies")


def test_akv_serve_replaces_it_and_can_stop(drive: FreezableDrive, short_path: Path) -> None:
    short_path.chmod(0o755)
    socket = str(short_path / "gateway.sock")
    options = ["--dir", short_path, "--drives-per-card=1", f"--capacity={DRIVE_BYTES}", "--memory-tier=off"]
    with start_akv_as_nobody("serve", *options, drive.path, short_path) as server:
        server.wait_line("Ready", START_TIMEOUT, after=START)
        old = find_dataplane(server.pid)
        with akv_client.connect(socket, namespace="test", timeout=60) as client:
            blocks = store_prompts(client)
            with drive.hung():
                kill_while_reading(old, client, blocks)
                wait_until(lambda: count_hits(client, blocks), "the other card serves", START_TIMEOUT)
                assert find_dataplane(server.pid) != old
                server.send_signal(signal.SIGTERM)
                assert server.wait_exit(START_TIMEOUT) == 0
                assert is_unreapable(old)


def test_akv_supervisor_replaces_it(drive: FreezableDrive, short_path: Path) -> None:
    port = free_port("127.0.0.1")
    supervisor = python_module("controlplane.apps.akv_supervisor", f"--probe-port={port}", "--")
    with local_rig(short_path) as rig:
        cards = [
            rig.card([drive.path], capacity=DRIVE_BYTES),
            rig.card(rig.files(1), serial="L0P1", capacity=DRIVE_BYTES),
        ]
        gateway = rig.gateway(*cards, launcher=supervisor, dataplane_probes=f"127.0.0.1:{port}")
        old = find_dataplane(gateway.running.pid)
        with gateway.client(strict=False) as client:
            blocks = store_prompts(client)
            with drive.hung():
                mark = mark_logs()
                kill_while_reading(old, client, blocks)
                gateway.running.wait_event("Dataplane ready", after=mark)
                gateway.apply([TestCard.of(card) for card in cards], wait_active=False)
                wait_until(lambda: count_hits(client, blocks), "the other card serves", START_TIMEOUT)
                assert is_unreapable(old)
            wait_until(lambda: not old.is_running(), "it is reaped once the drive answers")
