"""A lost quorum, a restore, and a duplicate card, under mTLS and with traffic."""

from __future__ import annotations

import zipfile
from pathlib import Path

import pytest

from tests.support.netns_cluster.checks import expect_no_impact, is_stale
from tests.support.netns_cluster.fixture import CLUSTER, REQUIRES_NETNS, ClusterFixture
from tests.support.netns_cluster.gateway import is_fresh
from tests.support.netns_cluster.host import CardSpec, StorageHost
from tests.support.procs import mark_logs
from tests.support.runbook import follow_runbook

SECURE = True

pytestmark = [*REQUIRES_NETNS, pytest.mark.timeout(1200)]


def issue(cluster: ClusterFixture, host: StorageHost, name: str) -> None:
    """Make a change in etcd that `issued_names` can look for."""
    out = str(cluster.directory / name)
    cluster.request(host, "pki", "issue", "--role", "agent", "--name", name, "--out", out)


def issued_names(cluster: ClusterFixture, host: StorageHost) -> set[str]:
    return {entry["name"] for entry in cluster.request(host, "pki", "show")["certificates"]}


def wait_gateways_follow(cluster: ClusterFixture) -> None:
    cluster.wait(lambda: all(map(is_fresh, cluster.gateways)), "the gateways follow")


def reinstall(cluster: ClusterFixture, *hosts: StorageHost) -> None:
    for host in hosts:
        host.running.kill()
        host.wipe()
    cluster.start_hosts(hosts)


def test_recover_from_one_survivor(cluster: ClusterFixture, tmp_path: Path) -> None:
    """The lost hosts' cards keep running, so every request must hit throughout.

    Threat model: without abusing the CA key or etcd, a host cannot remove cards from gateways by failing or
    losing its data.
    """
    (survivor, *lost), cli = cluster.members, cluster.console.cli
    assert "still has a quorum" in cli(survivor, "recover", "--yes").err
    issue(cluster, survivor, "before-loss")
    mark = mark_logs()
    with follow_runbook("Recover from a lost quorum", cluster.hosts, tmp_path) as runbook:
        with cluster.traffic() as traffic, expect_no_impact(cluster, traffic):
            for host in lost:
                host.running.kill()
            cluster.wait(lambda: all(map(is_stale, cluster.gateways)), "the gateways are stale")
            runbook.poll(
                r"(?s)CRITICAL no-quorum.*STALE \(\d+ s old\)",
                r"storage-1 .* voter +(started|no leader)",
                *(rf"{host.name} .* voter +unreachable" for host in lost),
            )
            for command in (("create_cluster", "--name", CLUSTER), ("remove_node", "-n", lost[0].name)):
                refused = cli(survivor, *command, seconds=12)
                assert (refused.code, "clustercli recover" in refused.err) == (1, True), refused

            assert "nothing was changed" in runbook.step(typed="yes", code=1)
            assert not survivor.logged("cluster restored", after=mark)
            assert "Missing: storage-2, storage-3" in runbook.repeat(typed=CLUSTER)
            wait_gateways_follow(cluster)
            return_behind_partition(cluster, survivor, lost)

        runbook.step()
        reinstall(cluster, lost[1])
        token = runbook.poll()
        runbook.step({"SURVIVOR": survivor.address, "TOKEN": token})
        cluster.wait_healthy()
        cluster.wait_no_alarms()
        runbook.poll('"tolerated_failures": 1')


def return_behind_partition(cluster: ClusterFixture, survivor: StorageHost, lost: list[StorageHost]) -> None:
    """The old majority forms its quorum again and disables the survivor, which must have no effect."""
    mark = mark_logs()
    for host in lost:
        cluster.network.cut(survivor.net, host.net)
    cluster.start_hosts(lost)
    cluster.wait(lambda: all(map(cluster.console.etcd_healthy, lost)), "the old quorum is back")
    cluster.wait(
        lambda: cluster.console.cli(lost[0], "remove_node", "-n", survivor.name).code == 0,
        "the old quorum has removed the survivor",
    )
    issue(cluster, survivor, "after-recovery")
    wait_gateways_follow(cluster)
    cluster.network.heal()
    cluster.wait(
        lambda: all(host.logged("etcd member fenced", after=mark) for host in lost),
        "the old hosts are fenced",
    )
    cluster.wait_healthy()
    for host in cluster.members:
        assert {"before-loss", "after-recovery"} <= issued_names(cluster, host)


def test_restore_a_running_cluster_and_then_blank_hosts(cluster: ClusterFixture, tmp_path: Path) -> None:
    (first, second, third), cli = cluster.members, cluster.console.cli
    backup = tmp_path / "kv-cache.zip"
    with (
        follow_runbook("Back up and restore", cluster.hosts, tmp_path) as runbook,
        cluster.traffic() as traffic,
        expect_no_impact(cluster, traffic),
    ):
        mark = mark_logs()
        runbook.step()
        assert backup.stat().st_mode & 0o777 == 0o600
        first.running.wait_event(
            "audit", after=mark, where=lambda event: event["call"].endswith("BackupCluster")
        )
        issue(cluster, first, "after-backup")
        assert "etcdutl" in cli(second, "restore", "--yes", str(with_bad_hash(backup))).err
        assert "after-backup" in issued_names(cluster, second)

        assert cli(second, "restore", "--yes", str(backup)).document()["missing_hosts"] == []
        cluster.wait_healthy()
        assert "after-backup" not in issued_names(cluster, first)

        reinstall(cluster, *cluster.members)
        cluster.wait(lambda: all(map(is_stale, cluster.gateways)), "the gateways are stale")
        runbook.step(typed=CLUSTER)
        wait_gateways_follow(cluster)
        token = runbook.poll()
        runbook.step({"RESTORED": first.address, "TOKEN": token})
        cluster.add_node(third, first)
        cluster.wait_healthy()
        cluster.wait_no_alarms()
        runbook.poll()
    third.report_sick("L2P0")
    cluster.wait_in_use(cluster.serials - {"L2P0"})


def with_bad_hash(backup: Path) -> Path:
    """Return an intact archive whose snapshot fails etcd's integrity check."""
    damaged = backup.with_name("damaged.zip")
    with zipfile.ZipFile(backup) as source, zipfile.ZipFile(damaged, "w") as target:
        for name in source.namelist():
            content = source.read(name)
            target.writestr(name, content[:-32] + bytes(32) if name == "etcd.snapshot" else content)
    return damaged


def test_old_and_new_gateways_ignore_a_duplicate_card(cluster: ClusterFixture, tmp_path: Path) -> None:
    """The duplicate's host sorts first by name and cannot reach the original to compare the two."""
    first, _, third = cluster.members
    with follow_runbook("Resolve an identity conflict", cluster.hosts, tmp_path) as runbook:
        block = (
            f"table inet cards {{ chain input {{ type filter hook input priority 0; "
            f"ip saddr {first.address} tcp dport 4420 reject; }}; }}"
        )
        third.net.nft(block)
        with cluster.traffic() as traffic:
            duplicate = first.start_card(CardSpec("L2P0", "xdp1", 4421))
            conflict = ("identity-conflict", "L2P0")
            cluster.wait(lambda: conflict in (cluster.console.alarms(third) or ()), "the alarm")
            runbook.poll("only storage-3 xdp0 is connected", code=1)
            runbook.poll(r"L2P0 +\d+ +storage-3 .* yes")
            late = cluster.add_gateway("gpu-3")
            cluster.wait_in_use(cluster.serials)
            duplicate.kill()
            del first.cards["L2P0"], first.specs["L2P0"]
            cluster.wait_no_alarms()
            traffic.assert_all_hits()
            assert not any(card.metrics["reconnects_total"] for card in late.status().cards), (
                "it used the duplicate"
            )
