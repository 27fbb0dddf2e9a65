"""Real servers open the recorded directories and backups of every version."""

from __future__ import annotations

import itertools
import shutil
import sys
from pathlib import Path

import pytest

from controlplane.cluster.recovery.archive import verify_archive
from tests.formats import backup, directory
from tests.formats.recording import RECORDED, load
from tests.support.addresses import LoopbackNet
from tests.support.cluster_hosts import cli_json, cluster_hosts
from tests.support.server_user import ServerUser, peer_options

CRASHED = 99
STARTED = 98
# Runs `akv serve`, and exits at once before the change of a stored file whose number is the first argument.
CRASHING_SERVER = f"""
import itertools, os, sys
from akv.cli.main import main
changes, last = itertools.count(), int(sys.argv[1])
STORED = ("server", "akv.card", "drives.json", "namespace_generations", "clears")
def crash(event, arguments):
    if event == "subprocess.Popen" and "--reuse-drives" in arguments[1]:
        os._exit({STARTED})
    if event in ("os.rename", "os.remove") and os.path.lexists(arguments[0]):
        if any(name in os.path.basename(arguments[0]) for name in STORED) and next(changes) == last:
            os._exit({CRASHED})
sys.addaudithook(crash)
main(["serve", *sys.argv[2:]])
"""


@pytest.mark.parametrize("file", directory.FORMAT.files(), ids=lambda file: file.stem)
@pytest.mark.parametrize("has_peers", [False, True], ids=["alone", "peers"])
def test_directory_of_every_version_opens_whole(file: Path, has_peers: bool, short_path: Path) -> None:
    recording = load(file)
    directory.unpack(recording, short_path)
    user = ServerUser(short_path)
    options = peer_options(user, *recording["addresses"]) if has_peers else []
    for _ in range(2):
        with user.serve(*options) as server:
            server.assert_blocks_and_clear_hold()
            assert "discarding the wear history" not in server.program.read_log()
    assert list(short_path.glob(".cache/akv/server*")) == [user.directory]


def test_recording_lists_every_file_that_a_server_keeps(short_path: Path) -> None:
    state, _ = directory.serve_with_peer(short_path)
    entries = load(directory.FORMAT.file)["exact"]["entries"]
    assert set(directory.stored_files(state)) <= set(entries), directory.FORMAT.advice


@pytest.mark.parametrize("has_both", [False, True], ids=["one-directory", "two-directories"])
def test_migration_survives_a_crash_before_each_step(has_both: bool, short_path: Path) -> None:
    recording = load(RECORDED / "directory-1.json")
    for step in itertools.count():
        user = ServerUser(short_path)
        if has_both:
            assert user.akv("serve", "--prepare", "--capacity=16M", user.folder("a")).returncode == 0
            (user.directory / "drives.json").unlink()
        directory.unpack(recording, short_path)
        user.own(short_path)
        options = [] if has_both else peer_options(user, *recording["addresses"])
        crashed = user.run(sys.executable, "-c", CRASHING_SERVER, step, *options)
        if crashed.returncode == STARTED:
            break
        assert crashed.returncode == CRASHED, crashed.stderr
        with user.serve(*options) as server:
            server.assert_blocks_and_clear_hold()
        shutil.rmtree(short_path / ".cache")
    assert step >= 3


@pytest.mark.parametrize("file", backup.FORMAT.files(), ids=lambda file: file.stem)
def test_backup_of_every_version_restores_on_a_new_host(
    file: Path, tmp_path: Path, loopback_net: LoopbackNet
) -> None:
    archive = backup.unpack(load(file), tmp_path)
    with cluster_hosts(tmp_path / "hosts", loopback_net, 1) as (host,):
        cli_json(host, "restore", "--yes", str(archive))
        assert cli_json(host, "get_cluster")["cluster_uuid"] == verify_archive(archive).cluster_uuid
