"""A clear marks the drives that a server no longer uses, so that no other directory revives its blocks."""

from __future__ import annotations

import asyncio
import shutil
import signal
from pathlib import Path

import akv_client
import pytest

from controlplane.server.drives.inspection import inspect_drive
from controlplane.server.drives.plan import CARD_FILE
from tests.support.addresses import LoopbackNet
from tests.support.akv_command import START_TIMEOUT, run_akv, start_akv, start_akv_as_nobody
from tests.support.procs import START, wait_until
from tests.support.server_user import BLOCKS, RunningServer, ServerUser, peer_options

SMALL = "--capacity=32M"
LOST_CLEAR = "lost or given up a clear"


@pytest.fixture
def user(short_path: Path) -> ServerUser:
    short_path.chmod(0o755)
    return ServerUser(short_path / "user")


def store_on(user: ServerUser, *options: object) -> None:
    with user.serve(SMALL, *options) as server:
        server.store()


def clear(server: RunningServer) -> str:
    """Clear the namespace of `RunningServer.store`, and return the warnings."""
    result = server.user.akv("namespace", "clear", "--dir", server.directory, "kept")
    assert result.returncode == 0, result.stderr
    return result.stderr


def is_marked(folder: Path) -> bool:
    return asyncio.run(inspect_drive(folder / CARD_FILE)).watermark > 0


def test_a_clear_marks_the_default_file_and_every_earlier_drive(user: ServerUser) -> None:
    striped = [user.folder("a"), user.folder("b")]
    with user.serve(SMALL) as server:
        server.store()
    with user.serve(SMALL, *striped) as server:
        server.store()
        server.store("other")
    with user.serve(SMALL, user.folder("c")) as server:
        assert clear(server) == ""
        assert all(map(is_marked, [user.directory, *striped]))

    assert LOST_CLEAR in user.refusal("--dir", user.folder("new"), *striped)
    with user.serve(*striped) as server:
        assert (server.hits(), server.hits("other")) == (0, BLOCKS)


def test_the_clears_of_a_client_and_of_a_peer_mark_an_earlier_drive(user: ServerUser) -> None:
    store_on(user, user.folder("a"))
    with user.serve(SMALL, user.folder("b")) as server:
        server.store()
        with akv_client.connect(server.directory / "gateway.sock", namespace="kept", strict=True) as client:
            assert client.clear_namespace()
    assert is_marked(user.home / "a")

    diskless = ServerUser(user.home.with_name("diskless"))
    peer = ServerUser(user.home.with_name("peer"))
    store_on(diskless, diskless.folder("a"))
    net = LoopbackNet.pick()
    with (
        diskless.serve("--no-drives", *peer_options(diskless, net.host(1), net.host(2))),
        peer.serve(SMALL, *peer_options(peer, net.host(2), net.host(1))) as server,
    ):
        server.wait_for_peer()
        server.clear("kept")
        wait_until(lambda: is_marked(diskless.home / "a"), "the mark", START_TIMEOUT)


def test_a_clear_names_the_drives_that_it_cannot_mark_and_the_next_start_marks_them(user: ServerUser) -> None:
    missing, read_only, lent = folders = [user.folder(name) for name in ("missing", "read-only", "lent")]
    for folder in folders:
        store_on(user, folder)
    away = missing.rename(user.home / "away")
    (read_only / CARD_FILE).chmod(0o400)
    with (
        user.serve(SMALL, user.folder("current")) as server,
        user.serve("--dir", user.folder("other"), lent) as borrower,
    ):
        warnings = clear(server).splitlines()
        assert [warning.split()[2] for warning in warnings] == sorted(
            f"{each}/{CARD_FILE}" for each in folders
        )
        assert borrower.hits() == BLOCKS

    away.rename(missing)
    (read_only / CARD_FILE).chmod(0o600)
    assert not any(map(is_marked, folders))
    with user.serve():
        wait_until(lambda: all(map(is_marked, folders)), "the marks", START_TIMEOUT)


def test_a_warmed_file_at_the_path_of_an_earlier_drive_is_not_marked(user: ServerUser) -> None:
    reused = user.folder("a")
    store_on(user, reused)
    with user.serve(SMALL, user.folder("b")) as server:
        store_on(user, "--dir", user.folder("warm"))
        shutil.copyfile(user.home / "warm" / CARD_FILE, reused / CARD_FILE)
        assert clear(server) == ""
    with user.serve("--dir", user.folder("new"), reused) as server:
        assert server.hits() == BLOCKS


@pytest.mark.root
def test_the_opener_marks_a_drive_that_the_account_cannot_open(short_path: Path, tmp_path: Path) -> None:
    short_path.chmod(0o755)
    tmp_path.chmod(0o700)
    with start_akv("serve", "--dir", short_path, SMALL, tmp_path) as server:
        server.wait_line("Ready", START_TIMEOUT, after=START)
        server.send_signal(signal.SIGTERM)
        assert server.wait_exit(START_TIMEOUT) == 0
    (short_path / "b").mkdir()
    with start_akv_as_nobody("serve", "--dir", short_path, SMALL, short_path / "b") as server:
        server.wait_line("Ready", START_TIMEOUT, after=START)
        akv_client.connect(short_path / "gateway.sock", namespace="kept", strict=True, timeout=60).close()
        assert run_akv("namespace", "clear", "--dir", short_path, "kept") == 0
        assert is_marked(tmp_path)
    assert (tmp_path / CARD_FILE).stat().st_uid == 0
