"""`akv remove` between real servers."""

from __future__ import annotations

import shutil
import sys
from pathlib import Path

import pytest

from bench.drives import loop_device, sparse_file
from controlplane.server.drives.plan import CARD_FILE
from tests.support.addresses import LoopbackNet
from tests.support.server_user import BLOCKS, JOB, ServerUser, peer_options

SMALL = "--capacity=16M"


def test_removal_follows_a_job_at_once_and_the_next_job_needs_no_flags(short_path: Path) -> None:
    user = ServerUser(short_path)
    drive = user.folder("drive")
    stored = user.akv("run", "--drive", drive, SMALL, sys.executable, "-c", JOB, "store", "kept", "block")
    assert stored.stdout.strip() == str(BLOCKS), stored.stderr
    removal = user.akv("remove", "--yes")
    assert removal.returncode == 0, removal.stderr
    assert list(drive.iterdir()) == []
    assert not (user.home / ".cache/akv/client").exists()
    with user.serve(SMALL) as server:
        assert server.hits() == 0
        server.store()
        assert user.akv("remove", "--yes").returncode == 2
        assert server.hits() == BLOCKS
    assert f"{user.directory / CARD_FILE}: " in user.akv("status").stdout


def test_clear_still_holds_for_a_copy_of_the_file(short_path: Path) -> None:
    user = ServerUser(short_path)
    with user.serve(SMALL) as server:
        server.store_and_clear()
    shutil.copy(user.directory / CARD_FILE, user.folder("copy"))
    assert user.akv("remove", "--yes").returncode == 0
    with user.serve(user.folder("copy")) as server:
        server.assert_blocks_and_clear_hold()


def test_server_rejoins_its_peer_with_its_clears(short_path: Path, loopback_net: LoopbackNet) -> None:
    short_path.chmod(0o755)
    user = ServerUser(short_path / "user")
    peer = ServerUser(short_path / "peer")
    addresses = [loopback_net.host(1), loopback_net.host(2)]
    options = peer_options(user, *addresses)
    with peer.serve(SMALL, *peer_options(peer, *reversed(addresses))) as other:
        with user.serve(SMALL, *options) as server:
            server.wait_for_peer()
            other.wait_for_peer()
            other.store("kept")
            other.store("cleared")
            server.clear("cleared")
        assert user.akv("remove", "--yes").returncode == 0
        with user.serve(SMALL, *options) as server:
            server.wait_for_peer()
            assert (server.hits("kept"), server.hits("cleared")) == (BLOCKS, 0)


@pytest.mark.root
def test_block_device_is_left_unchanged_and_is_no_longer_used(short_path: Path) -> None:
    user = ServerUser(short_path, is_root=True)
    directory = ("--dir", short_path / "state")
    with loop_device(sparse_file(short_path / "image", 32 << 20)) as device:
        with user.serve(*directory, device) as server:
            server.store()
        before = device.read_bytes()
        assert f"{device}: a block device stays" in user.akv("remove", "--yes", *directory).stdout
        assert f"{device}: 32 MiB on a block device" in user.akv("status", *directory).stdout
        with user.serve(*directory, SMALL) as server:
            assert server.hits() == 0
        assert device.read_bytes() == before
