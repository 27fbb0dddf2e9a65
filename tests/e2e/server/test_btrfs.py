"""A card's file takes only its size on Btrfs."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import akv_client
import pytest

from controlplane.base.programs import find_program
from controlplane.gateway.server_paths import ServerPaths
from controlplane.server.drives.plan import CARD_FILE
from tests.support.akv_command import START_TIMEOUT, start_akv
from tests.support.blocks import count_hits, store_blocks
from tests.support.prerequisites import unavailable
from tests.support.procs import START, Program
from tests.support.small_disk import loop_disk

pytestmark = [pytest.mark.root, pytest.mark.programs("mkfs.btrfs", "chattr", "lsattr")]
BLOCK_BYTES = 2 << 20


@pytest.fixture
def volume(short_path: Path) -> Iterator[Path]:
    if "btrfs" not in Path("/proc/filesystems").read_text():
        unavailable("this kernel has no Btrfs")
    with loop_disk(short_path / "volume", 600, ["mkfs.btrfs"], "compress-force=zstd") as disk:
        yield disk.path


@contextmanager
def serving(volume: Path, capacity: str) -> Iterator[tuple[Program, akv_client.Client]]:
    paths = ServerPaths.inside(volume.with_name("state"))
    with start_akv(
        "serve", "--dir", paths.state, "--memory-tier=off", "--capacity", capacity, volume
    ) as server:
        server.wait_line("Ready", START_TIMEOUT, after=START)
        with akv_client.connect(paths.gateway_socket, namespace="n", timeout=60) as client:
            yield server, client
        server.send_signal(signal.SIGTERM)
        server.wait_exit()


def used_bytes(volume: Path) -> int:
    subprocess.run(["sync", "--file-system", volume], check=True, timeout=60)
    return shutil.disk_usage(volume).used


def has_copy_on_write(file: Path) -> bool:
    return b"C" not in subprocess.check_output(["lsattr", file], timeout=60).split()[0]


def test_file_takes_its_size_also_after_it_has_grown(volume: Path) -> None:
    subprocess.run(["chattr", "+c", volume], check=True, timeout=60)
    empty = used_bytes(volume)
    for mebibytes in (64, 128):
        with serving(volume, f"{mebibytes}M") as (_, client):
            for _ in range(mebibytes // 4):
                blocks = store_blocks(client, 4, BLOCK_BYTES)
                assert used_bytes(volume) - empty < 1.1 * (mebibytes << 20)
            assert count_hits(client, blocks) == len(blocks)


@pytest.mark.parametrize("size", [None, 0, 32 << 20])
def test_card_prepares_a_missing_or_blank_file(volume: Path, size: int | None) -> None:
    file = volume / CARD_FILE
    if size is not None:
        file.touch(0o600)
        os.truncate(file, size)
    card = ["--id=xdp0", "--serial=S1", "--nqn=nqn.2014-08.org.example:a", "--listen=127.0.0.1:0"]
    files = [f"--file={file}", "--capacity=32M", f"--state-dir={volume}/cards"]
    with Program([find_program("akv-softcard"), "serve", *card, *files]) as process:
        process.wait_event("ready", START_TIMEOUT, after=START)
    assert not has_copy_on_write(file)


def test_server_prepares_a_preallocated_file_and_keeps_an_earlier_one(volume: Path) -> None:
    file = volume / CARD_FILE
    file.touch(0o600)
    subprocess.run(["fallocate", "--length=64M", file], check=True, timeout=60)
    with serving(volume, "64M") as (server, client):
        blocks = store_blocks(client, 4, BLOCK_BYTES)
        assert "copy_on_write" not in server.read_log()
    assert not has_copy_on_write(file)

    content = file.read_bytes()
    file.unlink()
    file.touch(0o600)
    file.write_bytes(content)
    with serving(volume, "64M") as (server, client):
        assert count_hits(client, blocks) == len(blocks)
        assert "copy_on_write" in server.read_log()
