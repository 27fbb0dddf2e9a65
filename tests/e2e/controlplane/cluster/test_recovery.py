"""Recovery on a learner, rejected restores and cloned hosts. The runbooks are followed in ../faults."""

from __future__ import annotations

import shutil
import zipfile
from pathlib import Path

from tests.support.addresses import LoopbackNet
from tests.support.cli import run_cli
from tests.support.cluster_hosts import (
    cli_json,
    cluster_hosts,
    get_alarms,
    get_cluster,
    get_members,
    join_all,
)
from tests.support.procs import START, mark_logs, wait_until

TIMEOUT = 120.0


def test_restarted_learner_recovers_and_the_only_voter_returns(
    tmp_path: Path, loopback_net: LoopbackNet
) -> None:
    """The old voter is a quorum by itself, so it must not start its old data at all."""
    with cluster_hosts(tmp_path, loopback_net, 2) as (voter, learner):
        join_all([voter, learner])
        # Recovery reads the learner's database file, which lags behind the voter's acknowledgements.
        database, keys = learner.data_dir / "member/snap/db", (b"/cluster/cards/L0P1", b"/cluster/cards/L0P2")
        wait_until(lambda: all(key in database.read_bytes() for key in keys), "it has both cards", TIMEOUT)
        wait_until(lambda: learner.name in voter.member_file.read_text(), "the peer is saved", TIMEOUT)
        plan = get_cluster(voter)["fingerprint"]
        voter.running.kill()
        learner.running.kill()
        learner.start()
        assert ("no-quorum", "etcd") in get_alarms(learner)
        assert cli_json(learner, "recover", "--yes")["missing_hosts"] == [voter.name]
        assert get_cluster(learner)["fingerprint"] == plan
        voter.start()
        voter.running.wait_event("etcd member running", TIMEOUT, after=START)
        order = [event["event"] for event in voter.running.events()]
        assert order.index("etcd member fenced") < order.index("etcd started")
        roles = {member["host"]: member["learner"] for member in get_members(voter)["members"]}
        assert roles == {voter.name: True, learner.name: False}


def test_revoked_host_cannot_recover(tmp_path: Path, loopback_net: LoopbackNet) -> None:
    """It sees no quorum, and a recovery would replace the healthy cluster's data with its own."""
    with cluster_hosts(tmp_path, loopback_net, 2, secure=True) as (host, retired):
        mark = mark_logs()
        join_all([host, retired])
        retired.running.wait_event("card written", TIMEOUT, after=mark)
        retired.running.kill()
        mark = mark_logs()
        cli_json(host, "remove_node", "-n", retired.name, "--revoke")
        cli_json(host, "pki", "revoke", "--name", retired.name)
        host.running.wait_event("revoked names", TIMEOUT, after=mark)
        retired.start()
        outcome = run_cli("--host", retired.cli_target, "recover", "--yes")
        assert outcome.returncode == 1
        assert "revoked" in outcome.stderr


def test_a_backup_replaces_only_an_earlier_backup_of_its_cluster(
    tmp_path: Path, loopback_net: LoopbackNet
) -> None:
    backup, notes, archive, link = (tmp_path / name for name in ("backup", "notes.txt", "other.zip", "link"))
    notes.write_text("notes")
    with zipfile.ZipFile(archive, "w") as other_archive:
        other_archive.writestr("manifest.json", "{}")
    link.symlink_to(backup)
    backup.touch()
    with cluster_hosts(tmp_path, loopback_net, 2) as (host, other):
        for each in (host, other):
            cli_json(each, "create_cluster", "--name", "kv-cache")
        first = cli_json(host, "backup", str(backup))
        assert cli_json(host, "backup", str(backup))["created"] > first["created"]
        for asked, file in ((host, notes), (host, archive), (host, link), (other, backup)):
            before = (file.lstat().st_ino, file.read_bytes())
            outcome = run_cli("--host", asked.api, "backup", str(file))
            assert (outcome.returncode, "name another file" in outcome.stderr) == (1, True)
            assert (file.lstat().st_ino, file.read_bytes()) == before


def test_unsuitable_restores_change_nothing(tmp_path: Path, loopback_net: LoopbackNet) -> None:
    with cluster_hosts(tmp_path, loopback_net, 2) as (host, other):
        backup, truncated = tmp_path / "backup.zip", tmp_path / "truncated.zip"
        cli_json(host, "create_cluster", "--name", "kv-cache")
        cli_json(host, "backup", str(backup))
        saved, membership = backup.read_bytes(), host.member_file.read_text()
        assert run_cli("--host", other.api, "backup", str(backup)).returncode == 1
        assert backup.read_bytes() == saved

        truncated.write_bytes(saved[:-100])
        assert "not an intact file" in run_cli("--host", host.api, "restore", "--yes", str(truncated)).stderr
        assert "is not in the backup" in run_cli("--host", other.api, "restore", "--yes", str(backup)).stderr
        cli_json(other, "create_cluster", "--name", "kv-cache")
        assert "the backup is of" in run_cli("--host", other.api, "restore", "--yes", str(backup)).stderr
        assert host.member_file.read_text() == membership


def test_cloned_host_raises_an_alarm_and_writes_nothing(tmp_path: Path, loopback_net: LoopbackNet) -> None:
    with cluster_hosts(tmp_path, loopback_net, 3) as (first, original, clone):
        mark = mark_logs()
        join_all([first, original])
        original.running.wait_event("card written", TIMEOUT, after=mark)
        clone.running.stop()
        shutil.copy(original.member_file, clone.member_file)
        clone.configure(AWC_HOST=original.name)
        clone.start()
        conflict = ("identity-conflict", original.name)
        wait_until(lambda: conflict in get_alarms(original), "the alarm", TIMEOUT, every=0.3)
        clone.running.wait_line("not leading", TIMEOUT, after=START)
        assert "card written" not in {event["event"] for event in clone.running.events()}
        assert [host["addresses"]["api"] for host in get_cluster(first)["hosts"]] == [first.api, original.api]
