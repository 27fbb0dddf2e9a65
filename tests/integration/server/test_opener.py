"""`akv serve --user`, and the process that stays root."""

from __future__ import annotations

import asyncio
import os
import pwd
import socket
import stat
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path

import akv_client
import psutil
import pytest

from controlplane.base.tasks import cancel_and_wait
from controlplane.server.drives.access import LocalDrives, Request
from controlplane.server.drives.listing import MIN_CAPACITY, choose_cards
from controlplane.server.drives.opener import RemoteDrives, serve_card
from controlplane.server.errors import OpenerLostError, ServerError
from tests.support.akv_command import START_TIMEOUT, processes_using, run_akv, start_akv, start_akv_as_nobody
from tests.support.blocks import count_hits, store_blocks
from tests.support.procs import START, wait_until

pytestmark = pytest.mark.root

USER = pwd.getpwnam("nobody")


@pytest.fixture
async def channel(short_path: Path) -> AsyncIterator[socket.socket]:
    """The server's end of the socket pair of a card on the file akv.card."""
    [card] = await asyncio.to_thread(choose_cards, [], MIN_CAPACITY, short_path)
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    task = asyncio.create_task(serve_card(theirs, LocalDrives(card, [card], USER)))
    with ours:
        yield ours
    await task


async def test_answer_to_a_cancelled_call_is_skipped(channel: socket.socket, short_path: Path) -> None:
    drives = RemoteDrives(channel)
    abandoned = asyncio.create_task(drives(Request.CHECK))
    await asyncio.sleep(0)  # lets the task send its request
    await cancel_and_wait(abandoned)
    with closing(await drives(Request.OPEN)) as opened:
        assert list(opened.ids) == [f"{short_path}/akv.card"]


async def test_link_in_place_of_a_lent_file_is_not_followed(channel: socket.socket, short_path: Path) -> None:
    """Threat model: as the installed unit, a card cannot read the CA key, or make the root process that opens
    its drives open any other file.
    """
    drives = RemoteDrives(channel)
    path = short_path / "akv.card"
    victim = path.rename(short_path / "victim")
    path.symlink_to(victim)
    os.chown(path, USER.pw_uid, USER.pw_gid, follow_symlinks=False)
    with pytest.raises(ServerError, match="belongs to the user nobody"):
        await drives(Request.OPEN)
    assert victim.stat().st_uid == 0


async def test_file_returns_to_root_without_the_mode_that_its_user_chose(channel: socket.socket) -> None:
    drives = RemoteDrives(channel)
    with closing(await drives(Request.OPEN)) as opened:
        [path] = map(Path, opened.ids)
    assert path.stat().st_uid == USER.pw_uid
    path.chmod(0o4755)
    await drives(Request.CLOSE)
    assert (path.stat().st_uid, stat.S_IMODE(path.stat().st_mode)) == (0, 0o600)

    # As after a crash of the server, with a process of the user left.
    os.chown(path, USER.pw_uid, USER.pw_gid)
    path.chmod(0o4755)
    with path.open("rb"), pytest.raises(ServerError, match="has it open"):
        await drives(Request.OPEN)
    assert (path.stat().st_uid, stat.S_IMODE(path.stat().st_mode)) == (0, 0o640)


@pytest.mark.parametrize(
    "request_bytes", [b"\1", b"\xff" + bytes(8), b"\1" + bytes(4096)], ids=["short", "unknown", "long"]
)
async def test_anything_but_a_known_request_ends_the_channel(
    channel: socket.socket, request_bytes: bytes
) -> None:
    """Threat model: as the installed unit, a card cannot read the CA key, or make the root process that opens
    its drives open any other file.
    """
    channel.send(request_bytes)
    with pytest.raises(OpenerLostError):
        await RemoteDrives(channel)(Request.OPEN)


def test_only_the_opener_is_root_and_the_state_of_an_earlier_run_is_kept(
    short_path: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SUDO_GID", "4242")
    short_path.chmod(0o755)
    tmp_path.chmod(0o700)  # The card needs no access to its drive's directory.
    options = ("serve", "--dir", short_path, "--capacity=32M", tmp_path)
    gateway = str(short_path / "gateway.sock")
    with start_akv(*options) as server:
        server.wait_line("Ready", START_TIMEOUT, after=START)
        with akv_client.connect(gateway, namespace="test", strict=True, timeout=60) as client:
            cleared = store_blocks(client, 4)
            client.clear_namespace()
            blocks = store_blocks(client, 4)
        wait_until((short_path / "server/has_local_clears").exists, "the clear is saved")
    wait_until(lambda: not processes_using(short_path), "the first server has ended")

    with start_akv_as_nobody(*options) as server:
        server.wait_line("Ready", START_TIMEOUT, after=START)
        with akv_client.connect(gateway, namespace="test", strict=True, timeout=60) as client:
            wait_until(lambda: count_hits(client, blocks) == len(blocks), "all blocks hit")
            assert count_hits(client, cleared) == 0
        main = psutil.Process(server.pid)
        # The server also runs short commands. `process_iter` skips a command that has exited meanwhile.
        family = {main, *main.children()}
        processes = [process for process in psutil.process_iter(["uids"]) if process in family]
        [opener] = (process for process in processes if 0 in (process.info["uids"] or ()))
        assert f"Groups:\t{USER.pw_gid} \n" in Path(f"/proc/{main.pid}/status").read_text()
        assert "controlplane.server.drives.opener" in opener.cmdline()
        assert opener.net_connections("inet") == []
        assert not any(connection.laddr for connection in opener.net_connections("unix"))
        assert (short_path / "drives.json").stat().st_uid == 0

        opener.kill()
        assert server.wait_exit(START_TIMEOUT) == 2
    wait_until(lambda: not processes_using(short_path), "the children have ended")

    assert run_akv(*options) == 2
    assert "--user nobody" in capsys.readouterr().err


def test_directory_that_the_user_cannot_reach_names_its_option(short_path: Path) -> None:
    short_path.chmod(0o700)
    with start_akv_as_nobody("serve", "--dir", short_path / "akv", "--capacity=16M") as server:
        server.wait_line("change --dir", START_TIMEOUT, after=START)
        assert server.wait_exit() == 2
