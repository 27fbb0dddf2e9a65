"""This release opens what the builds of tools/build-last-release have stored. See `make test-upgrade`."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.addresses import LoopbackNet
from tests.support.paths import REPO_ROOT
from tests.support.releases import THIS, Build
from tests.support.server_user import BLOCKS, ServerUser, peer_options

SMALL = "--capacity=32M"
FIRST = "5dd8b46b"
SECOND = "f5619578"

pytestmark = pytest.mark.skipif("AKV_LAST_RELEASE" not in os.environ, reason="needs `make test-upgrade`")
each_release = pytest.mark.parametrize("release", [FIRST, SECOND])


@contextmanager
def running(release: str, *users: ServerUser) -> Iterator[None]:
    """Let the users run an earlier release for a while."""
    for user in users:
        user.build = Build((REPO_ROOT / os.environ["AKV_LAST_RELEASE"]).with_name(release))
    yield
    for user in users:
        user.build = THIS


@each_release
@pytest.mark.parametrize("is_named", [True, False], ids=["named-drive", "default-file"])
def test_upgrade_and_restart_keep_the_directory_of_an_ordinary_user(
    short_path: Path, release: str, is_named: bool
) -> None:
    user = ServerUser(short_path)
    drives = [user.folder("a"), user.folder("b")] if is_named else []
    with running(release, user), user.serve(SMALL, *drives) as server:
        server.store_and_clear()
    for named in ([], drives):
        with user.serve(*named) as server:
            server.assert_blocks_and_clear_hold()
    assert list(short_path.glob(".cache/akv/server*")) == [user.directory]
    assert {file.parent for file in short_path.rglob("akv.card")} == set(drives or [user.directory])


@each_release
@pytest.mark.root
def test_upgrade_and_restart_keep_the_clears_of_root(short_path: Path, release: str) -> None:
    root = ServerUser(short_path, is_root=True)
    short_path.chmod(0o755)
    unit = ("--dir", short_path / "state", "--user=nobody")
    with running(release, root), root.serve(*unit, SMALL, root.folder("a")) as server:
        server.store_and_clear()
    for _ in range(2):
        with root.serve(*unit) as server:
            server.assert_blocks_and_clear_hold()


@each_release
def test_upgrade_and_restart_keep_the_clears_of_peers(
    short_path: Path, loopback_net: LoopbackNet, release: str
) -> None:
    short_path.chmod(0o755)
    first, second = ServerUser(short_path / "1"), ServerUser(short_path / "2")
    addresses = [loopback_net.host(1), loopback_net.host(2)]
    first_options = [SMALL, *peer_options(first, *addresses)]
    second_options = [SMALL, *peer_options(second, *reversed(addresses))]
    with (
        running(release, first, second),
        first.serve(*first_options) as one,
        second.serve(*second_options) as two,
    ):
        one.wait_for_peer()
        two.wait_for_peer()
        one.store_and_clear()
        two.store("cleared", "second")
    for _ in range(2):
        with first.serve(*first_options) as one, second.serve(*second_options) as two:
            one.assert_blocks_and_clear_hold()
            assert (two.hits("cleared", "second"), two.hits("cleared")) == (BLOCKS, 0)


def test_upgrade_and_rollback_keep_the_blocks_and_the_clears(short_path: Path) -> None:
    user = ServerUser(short_path)
    with user.serve(SMALL, user.folder("a")) as server:
        server.store_and_clear()
    with running(SECOND, user), user.serve() as server:
        server.assert_blocks_and_clear_hold()


def test_upgrade_and_merge_of_two_directories_with_one_drive(short_path: Path) -> None:
    user = ServerUser(short_path)
    drive = user.folder("a")
    with running(FIRST, user), user.serve(SMALL, drive) as server:
        server.store_and_clear()
    with running(SECOND, user), user.serve(drive) as server:
        assert server.hits("cleared") == BLOCKS  # That release has missed the clear.
        server.store("kept", "second")
        server.store("cleared-second")
        server.clear("cleared-second")
    for _ in range(2):
        with user.serve() as server:
            server.assert_blocks_and_clear_hold()
            assert (server.hits("kept", "second"), server.hits("cleared-second")) == (BLOCKS, 0)


@pytest.mark.parametrize("is_named", [True, False], ids=["named-drive", "default-file"])
@pytest.mark.parametrize("is_warm", [True, False], ids=["warm", "empty"])
def test_upgrade_and_merge_of_two_directories_with_their_own_drives(
    short_path: Path, is_named: bool, is_warm: bool
) -> None:
    user = ServerUser(short_path)
    drives = [user.folder("a")] if is_named else []
    with running(FIRST, user), user.serve(SMALL, *drives) as server:
        server.store_and_clear()
    with running(SECOND, user), user.serve(SMALL) as server:
        if is_warm:
            server.store("cleared", "second")
    earlier = drives or [short_path / ".cache/akv/server"]
    if is_warm:
        with user.serve() as server:
            assert server.hits("cleared", "second") == BLOCKS
            assert f"{earlier[0]}/akv.card" in server.program.read_log()
    for named in (earlier if is_warm else [], []):
        with user.serve(*named) as server:
            server.assert_blocks_and_clear_hold()
    assert len(list(short_path.rglob("akv.card"))) == 1 + is_warm
