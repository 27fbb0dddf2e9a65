"""`akv run` of an ordinary user, whose home directory fills up after the first job."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import signal
import sys
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from itertools import count
from pathlib import Path

import akv_client
import pytest
from akv_client.discovery import moved_socket

from controlplane.server.card import CardHost
from tests.support.akv_command import START_TIMEOUT
from tests.support.blocks import count_hits, store_blocks
from tests.support.ordinary_user import JOB, SMALL, User
from tests.support.procs import START, wait_until
from tests.support.small_disk import loop_disk

pytestmark = [pytest.mark.root, pytest.mark.programs("mkfs.ext4")]
BLOCK_BYTES = 2 << 20


@pytest.fixture
def user(short_path: Path) -> Iterator[User]:
    with loop_disk(short_path / "h", 160, ["mkfs.ext4", "-N", "1024"]) as disk, ExitStack() as stack:
        short_path.chmod(0o755)
        user = User(disk.path, stack)
        yield user
        stack.close()
        user.wait_for_no_process()
        if spare := user.paths.spare():
            shutil.rmtree(spare)


def fill(user: User, shortage: str) -> None:
    """Take all blocks or inodes. Root also takes its reserved blocks, so a user gains nothing by deleting."""
    filler = user.home / "filler"
    filler.mkdir(exist_ok=True)
    if "inodes" in shortage:
        with suppress(OSError):
            for number in count():
                (filler / str(number)).touch()
    if "blocks" in shortage:
        with (filler / "0").open("ab", buffering=0) as file, suppress(OSError):
            while True:
                file.write(bytes(1 << 16))


def warnings(user: User) -> set[str]:
    status = user.run("status", "--json", "--timeout=60")
    return {check["name"] for check in json.loads(status.stdout)["checks"] if check["result"] != "ok"}


@pytest.mark.parametrize("shortage", ["blocks", pytest.param("blocks and inodes", marks=pytest.mark.gate)])
def test_later_jobs_hit_and_a_clear_holds(user: User, shortage: str) -> None:
    first = user.start_engine(SMALL)
    socket = user.paths.gateway_socket
    with akv_client.connect(socket, namespace="kept", timeout=60) as client:
        kept = store_blocks(client, 4, BLOCK_BYTES)
    with akv_client.connect(socket, namespace="cleared", timeout=60) as client:
        cleared = store_blocks(client, 4, BLOCK_BYTES)
        client.clear_namespace()
    assert "directory-full" not in warnings(user)
    first.kill()

    for expected in ("miss\n", "hit\n"):
        user.wait_for_no_process()
        fill(user, shortage)
        job = user.run("run", sys.executable, "-c", JOB)
        assert job.stdout == expected, job.stderr

    user.wait_for_no_process()
    fill(user, shortage)
    engine = user.start_engine()
    assert "directory-full" in warnings(user)
    assert ("socket-moved" in warnings(user)) == ("inodes" in shortage)
    assert "nothing was cleared" in user.run("namespace", "clear", "kept").stderr
    for namespace, blocks, hits in (("kept", kept, 4), ("cleared", cleared, 0)):
        with akv_client.connect(socket, namespace=namespace, timeout=60, strict=True) as client:
            assert count_hits(client, blocks) == hits
    engine.kill()
    user.wait_for_no_process()
    assert user.paths.spare() is None


def test_client_follows_the_socket_back_to_the_disk(user: User) -> None:
    with user.start("serve", SMALL) as server:
        server.wait_line("Ready", START_TIMEOUT, after=START)
    user.wait_for_no_process()
    fill(user, "inodes")
    user.start_engine()
    with akv_client.connect(user.paths.gateway_socket, namespace="n", timeout=60) as client:
        blocks = store_blocks(client, 4, BLOCK_BYTES)
        shutil.rmtree(user.home / "filler")
        user.start("serve").wait_line("Ready", START_TIMEOUT, after=START)
        assert user.paths.gateway_socket.is_socket()
        wait_until(lambda: count_hits(client, blocks) == len(blocks), "all blocks to hit")


def test_card_restarts_after_the_disk_has_filled(user: User) -> None:
    user.start_engine(SMALL, "--memory-tier=off")
    with akv_client.connect(user.paths.gateway_socket, namespace="n", timeout=60) as client:
        fill(user, "blocks and inodes")
        blocks = store_blocks(client, 4, BLOCK_BYTES)
        assert count_hits(client, blocks) == len(blocks)
        assert "directory-full" in warnings(user)
        [card] = user.processes("--reuse-drives")
        card.send_signal(signal.SIGTERM)
        card.wait(START_TIMEOUT)
        wait_until(lambda: count_hits(client, blocks) == len(blocks), "all blocks to hit", START_TIMEOUT)


def test_engine_starts_although_its_log_is_full(user: User) -> None:
    with open("/dev/full", "wb") as log:
        job = user.run("run", SMALL, sys.executable, "-c", JOB, stderr=log)
    assert (job.returncode, job.stdout) == (3, "miss\n")


def test_spare_directory_of_another_user_is_not_used(user: User) -> None:
    assert user.run("run", SMALL, sys.executable, "-c", JOB).stdout == "miss\n"
    user.wait_for_no_process()
    fill(user, "blocks and inodes")
    foreign = user.paths.spare_name()
    foreign.mkdir()
    try:
        foreign.chmod(0o777)
        (foreign / "gateway.sock").touch()
        refused = user.run("run", sys.executable, "-c", JOB)
        assert (refused.returncode, refused.stdout) == (2, "")
        assert "No space left on device" in refused.stderr
        assert os.listdir(foreign) == ["gateway.sock"]
        assert moved_socket(str(user.paths.gateway_socket)) is None
    finally:
        shutil.rmtree(foreign)


def test_renamed_directory_serves_with_its_unchanged_list_of_drives(user: User) -> None:
    assert user.run("run", SMALL, sys.executable, "-c", JOB).stdout == "miss\n"
    user.wait_for_no_process()
    user.paths.state.rename(user.paths.state.with_name("server-other"))  # as under a container's former name
    fill(user, "blocks and inodes")
    job = user.run("run", sys.executable, "-c", JOB)
    assert job.stdout == "hit\n", job.stderr


def test_card_reports_a_failed_drive_after_the_disk_has_filled(user: User) -> None:
    user.start_engine(SMALL)
    fill(user, "blocks and inodes")
    host = CardHost(user.paths.card_records)
    [card] = asyncio.run(host.listing()).reading.cards
    asyncio.run(host.ask(card.serial, "fault file-write error error=EIO"))

    def has_failed_drive() -> bool:
        return any(card.failed_drives for card in asyncio.run(host.listing()).reading.cards)

    wait_until(has_failed_drive, "the card's record to name the drive", START_TIMEOUT, every=0.2)
