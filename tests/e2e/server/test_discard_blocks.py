"""No option of `akv serve` or `akv run` discards blocks without `--discard-blocks`."""

from __future__ import annotations

import hashlib
import json
import shutil
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from controlplane.gateway.server_paths import ServerPaths, is_serving
from controlplane.server.drives.listing import UNAVAILABLE_FILE
from tests.formats import card, clears
from tests.support.addresses import LoopbackNet
from tests.support.akv_command import START_TIMEOUT, start_akv
from tests.support.cli import run_cli
from tests.support.cluster_hosts import cli_json, cluster_hosts
from tests.support.procs import START, wait_until
from tests.support.server_user import BLOCKS, JOB, UNATTENDED, ServerUser, peer_options, token_in
from tests.support.softcard import new_secret_file, softcard_program

SMALL = "--capacity=32M"
HALF = "--capacity=16M"
# `akv run` arguments for a script that stores the blocks, and for one that counts them.
STORE = (sys.executable, "-c", JOB, "store", "kept", "block")
COUNT = (sys.executable, "-c", JOB, "count", "kept", "block")


@pytest.fixture
def user(short_path: Path) -> ServerUser:
    return ServerUser(short_path)


@pytest.fixture
def memory_drive(user: ServerUser) -> Iterator[Path]:
    with tempfile.TemporaryDirectory(dir="/dev/shm") as directory:
        yield user.own(Path(directory))


def stored_files(directory: Path) -> dict[Path, str]:
    """Return a digest of each file that holds blocks, drives or clears."""
    names = ("akv.card", "drives.json", "namespace_generations", "clears_watermark", "serve.version")
    files = (file for name in names for file in directory.rglob(name))
    return {file: hashlib.sha256(file.read_bytes()).hexdigest() for file in files}


def run_job(
    user: ServerUser, *arguments: object, environment: dict[str, str] | None = None
) -> tuple[str, str]:
    """Return the output and the errors of `akv run`, once its server has stopped."""
    result = user.akv("run", *arguments, environment=environment or {})
    paths = ServerPaths.inside(user.directory)
    wait_until(lambda: not paths.supervisor_socket.exists(), "the server to stop", START_TIMEOUT)
    return result.stdout.strip(), result.stderr


def test_trial_on_another_drive_keeps_the_default_file(user: ServerUser, memory_drive: Path) -> None:
    assert run_job(user, SMALL, *STORE)[0] == str(BLOCKS)
    for options in (("--drive", memory_drive, HALF), ()):
        hits, errors = run_job(user, *options, *COUNT)
        assert hits == "0"
        assert f"{user.directory}/akv.card holds an earlier cache" in errors
    assert run_job(user, "--drive", user.directory, *COUNT)[0] == str(BLOCKS)
    assert run_job(user, *COUNT)[0] == str(BLOCKS)


def test_empty_cache_changes_without_a_confirmation(user: ServerUser) -> None:
    with user.serve(SMALL):
        pass
    with user.serve(HALF) as server:
        assert "16 MiB" in server.program.wait_line("Card:", after=START)
    with user.serve(HALF, user.folder("a")):
        assert not (user.directory / "akv.card").exists()


@pytest.mark.gate
def test_token_confirms_one_smaller_capacity_and_no_other_change(user: ServerUser) -> None:
    drive = user.folder("a")
    with user.serve("--capacity=64M", drive) as server:
        server.store()
    before = stored_files(user.home)
    message = user.refusal(SMALL)
    assert f"{BLOCKS} blocks (2 MiB) on {drive}/akv.card" in message
    token = token_in(message)
    message = user.refusal(HALF, token)
    assert "The given token does not match" in message
    assert token_in(message) != token
    assert stored_files(user.home) == before

    with user.serve(SMALL, token) as server:
        assert server.hits() == 0
        server.store()
    with user.serve("--capacity=64M", token, drive) as server:
        assert server.hits() == BLOCKS
    assert token_in(user.refusal(SMALL, token)) != token


def test_run_refuses_or_serves_the_previous_layout_until_it_gets_the_token(user: ServerUser) -> None:
    run_job(user, SMALL, *STORE)
    output, errors = run_job(user, HALF, *COUNT)
    assert output == ""
    token = token_in(errors)
    hits, errors = run_job(user, HALF, *COUNT, environment=UNATTENDED)
    assert (hits, token_in(errors)) == (str(BLOCKS), token)
    assert run_job(user, HALF, token, *COUNT)[0] == "0"


def test_refused_server_does_not_stop_the_automatic_server(user: ServerUser) -> None:
    serve = [sys.executable, "-m", "akv.cli", "serve", HALF]
    script = f"{JOB}import subprocess; print(subprocess.call({serve})){JOB}"
    output, errors = run_job(user, SMALL, sys.executable, "-c", script, "store", "kept", "block")
    assert output.split() == [str(BLOCKS), "2", str(BLOCKS)], errors
    assert not is_serving(ServerPaths.inside(user.directory))


@pytest.mark.parametrize(
    "change",
    ["a b c", "a", "a c", "a b --drives-per-card=1", f"a b {HALF}", "a b --card-address=rdma://ADDRESS"],
)
def test_changed_card_is_refused_and_an_unattended_start_serves_the_previous_one(
    user: ServerUser, loopback_net: LoopbackNet, change: str
) -> None:
    drives = {name: user.folder(name) for name in "abc"}
    options = [drives.get(word, word.replace("ADDRESS", loopback_net.host(1))) for word in change.split()]
    with user.serve("--capacity=160M", drives["a"], drives["b"]) as server:  # Its values may exceed 8 MiB.
        server.store()
    before = stored_files(user.home)
    token = token_in(user.refusal("--capacity=160M", *options))
    assert stored_files(user.home) == before

    with user.serve("--capacity=160M", *options, environment=UNATTENDED) as server:
        assert server.hits() == BLOCKS
        assert token_in(server.unconfirmed() or "") == token
    assert not list(drives["c"].iterdir())
    if "rdma" not in change:  # This machine may have no RDMA device.
        with user.serve("--capacity=160M", *options, f"{token},00000000", environment=UNATTENDED) as server:
            assert (server.hits(), server.unconfirmed()) == (0, None)


def test_blocks_survive_other_orders_spellings_and_larger_capacities(user: ServerUser) -> None:
    first, second = user.folder("a"), user.folder("b")
    (user.home / "link").symlink_to(first)
    with user.serve(HALF, first, second) as server:
        server.store()
    with user.serve(SMALL, first / "../b/akv.card", user.own(user.home / "link")) as server:
        assert server.hits() == BLOCKS
    shutil.rmtree(user.directory)  # Without the saved capacity, the default would follow the free space.
    with user.serve(second, first) as server:
        assert server.hits() == BLOCKS
        assert "64 MiB" in server.program.wait_line("Card:", after=START)


@pytest.mark.root
def test_confirmation_of_the_installer_reaches_the_next_start_of_the_unit(short_path: Path) -> None:
    root = ServerUser(short_path, is_root=True)
    short_path.chmod(0o755)
    unit = ("--dir", short_path / "state", "--user=nobody")
    drives = [root.folder(name) for name in "ab"]
    with root.serve(*unit, SMALL, drives[0]) as server:
        server.store_and_clear()
        refused = root.akv("serve", "--prepare", *unit, SMALL, *drives, environment=UNATTENDED)
        assert refused.returncode == 2
        assert root.akv("serve", "--prepare", *unit, SMALL, *drives, token_in(refused.stderr)).returncode == 0
        server.assert_blocks_and_clear_hold()
    with root.serve(*unit, environment=UNATTENDED) as server:
        assert (server.hits(), server.unconfirmed()) == (0, None)
        assert "64 MiB" in server.program.wait_line("Card:", after=START)
        server.store()
    with root.serve(*unit, HALF, environment=UNATTENDED) as server:
        assert server.hits() == BLOCKS


def test_drive_of_a_pod_leaves_and_returns_without_a_confirmation(user: ServerUser) -> None:
    drives = [user.folder(name) for name in "ab"]
    with user.serve(SMALL, *drives) as server:
        server.store()
    drives[1].rename(user.home / "failed")
    (user.folder("b") / UNAVAILABLE_FILE).write_text("the drive is no longer mounted")
    user.own(drives[1])
    with user.serve(SMALL, *drives, environment=UNATTENDED) as server:
        server.store()
    shutil.rmtree(drives[1])
    (user.home / "failed").rename(drives[1])
    with user.serve(SMALL, *drives, environment=UNATTENDED) as server:
        assert server.unconfirmed() is None
        assert "64 MiB" in server.program.wait_line("Card:", after=START)


def test_removed_drive_that_a_pod_no_longer_mounts_is_not_dropped_as_failed(user: ServerUser) -> None:
    kept, removed = user.folder("a"), user.folder("b")
    with user.serve(SMALL, kept, removed) as server:
        server.store()
    removed.rename(user.home / "unmounted")
    before = stored_files(user.home)
    with user.serve(SMALL, "--drive-wait=1", kept, environment=UNATTENDED) as server:
        assert "--discard-blocks" in (server.unconfirmed() or "")
    assert stored_files(user.home) == before
    (user.home / "unmounted").rename(removed)
    with user.serve(SMALL, kept, removed) as server:
        assert server.hits() == BLOCKS


def test_joining_peers_with_a_clear_needs_the_token_and_leaving_does_not(
    user: ServerUser, loopback_net: LoopbackNet
) -> None:
    sharing = peer_options(user, loopback_net.host(1))
    with user.serve(SMALL) as server:
        server.store_and_clear()
    before = stored_files(user.home)
    token = token_in(user.refusal(*sharing))
    assert token_in(user.refusal(*sharing, "--no-drives"))
    assert stored_files(user.home) == before
    with user.serve(*sharing, environment=UNATTENDED) as server:
        server.assert_blocks_and_clear_hold()
        assert token_in(server.unconfirmed() or "") == token

    with user.serve(*sharing, token) as server:
        assert (server.hits("kept"), server.hits("cleared")) == (0, 0)
        server.store_and_clear()
    for options in ((), sharing):
        with user.serve(*options) as server:
            server.assert_blocks_and_clear_hold()


def test_joining_peers_counts_the_blocks_on_earlier_drives(
    user: ServerUser, loopback_net: LoopbackNet
) -> None:
    earlier = user.folder("a")
    with user.serve(SMALL, earlier) as server:
        server.store_and_clear()
    with user.serve(SMALL, user.folder("b")):
        pass
    assert f"on {earlier}/akv.card" in user.refusal(*peer_options(user, loopback_net.host(1)))
    with user.serve(earlier) as server:
        server.assert_blocks_and_clear_hold()


def test_directory_without_the_clears_neither_empties_nor_serves_the_drive(user: ServerUser) -> None:
    drive = user.folder("a")
    other = ("--dir", user.home / "other", drive)
    with user.serve(SMALL, drive) as server:
        server.store_and_clear()
    token = token_in(user.refusal(*other))
    with user.serve(*other, environment=UNATTENDED) as server:
        assert server.hits("cleared") == 0
        assert server.hits("another") == 0
        server.clear("another")  # This raises the directory's watermark above that of the drive.
    assert token_in(user.refusal(*other)) == token
    with user.serve() as server:
        server.assert_blocks_and_clear_hold()
    with user.serve(*other, token) as server:
        assert server.hits("cleared") == 0


def _raise_card_version(directory: Path) -> None:
    card.set_version(directory / "akv.card", int(card.FORMAT.version) + 1)


def _raise_directory_version(directory: Path) -> None:
    (directory / "serve.version").write_text("1000\n")


def _raise_list_version(directory: Path) -> None:
    (directory / "drives.json").write_text(json.dumps({"version": 1000, "pools": []}))


def _raise_clears_version(directory: Path) -> None:
    (directory / "server/namespace_generations").write_text(clears.with_checksum({"version": 1000}))


@pytest.mark.parametrize(
    "write_as_later_release",
    [_raise_card_version, _raise_directory_version, _raise_list_version, _raise_clears_version],
)
def test_data_of_a_later_release_stays_untouched_until_the_token_is_given(
    user: ServerUser, write_as_later_release: Callable[[Path], None]
) -> None:
    with user.serve(SMALL) as server:
        server.store_and_clear()
    write_as_later_release(user.directory)
    before = stored_files(user.home)
    with user.serve(SMALL) as server:
        alarm = server.unconfirmed() or ""
        assert "a later release wrote" in alarm
    hits, errors = run_job(user, SMALL, *COUNT)
    assert (hits, token_in(errors)) == ("0", token_in(alarm))
    assert stored_files(user.home) == before

    with user.serve(SMALL, token_in(alarm)) as server:
        assert (server.hits("cleared"), server.unconfirmed()) == (0, None)
        server.store_and_clear()
    with user.serve(SMALL) as server:
        server.assert_blocks_and_clear_hold()


def test_cluster_learns_of_a_refused_change_and_its_host_keeps_running_beside_a_later_card(
    short_path: Path, loopback_net: LoopbackNet, tmp_path: Path
) -> None:
    owner = ServerUser(short_path, is_root=True)
    drive = owner.folder("a")
    state = short_path / "state"
    with owner.serve("--dir", state, SMALL, drive) as server:
        server.store()
    secret = new_secret_file(tmp_path)
    with cluster_hosts(tmp_path / "hosts", loopback_net, 1, AWC_DHCHAP_SECRET_FILE=str(secret)) as (host,):
        settings = f"AWC_ADDRESS={host.address}\nAWC_DHCHAP_SECRET_FILE={secret}\n"
        (tmp_path / "awide-cluster.env").write_text(settings)
        host.set_cli(f"exec {softcard_program()} list --json --state-dir {state}/cards")
        cli_json(host, "create_cluster", "--name", "kv-cache")
        options = ("serve", "--dir", state, "--cluster-dir", tmp_path, HALF, drive)
        with start_akv(*options, **UNATTENDED) as program:
            assert "32 MiB" in program.wait_line("Card:", START_TIMEOUT, after=START)
            token = token_in(program.wait_line("Note:", after=START)).replace("=", " ")
            wait_until(lambda: token in run_cli("--host", host.api, "alarms").stdout, "the alarm", every=0.5)

    _raise_card_version(drive)
    with start_akv(*options, **UNATTENDED) as program:
        program.wait_line("Ready.", START_TIMEOUT, after=START)
        assert token_in(program.wait_line("alarm=change-unconfirmed", START_TIMEOUT, after=START))


@pytest.mark.root
@pytest.mark.parametrize("command", ['exec "$@"', '"$@"; exit'], ids=["first-process", "behind-a-shell"])
def test_command_of_a_container_is_unattended(user: ServerUser, command: str) -> None:
    ask = (
        sys.executable,
        "-c",
        "from controlplane.server.unattended import is_unattended; print(is_unattended())",
    )
    root = ServerUser(user.home, is_root=True)
    container = ("unshare", "--pid", "--fork", "--mount-proc", "sh", "-c", command, "sh")
    assert root.run(*container, *ask).stdout == "True\n"
    assert root.run(*ask).stdout == "False\n"
