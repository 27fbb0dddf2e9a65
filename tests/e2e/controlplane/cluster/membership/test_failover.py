"""Failover in a three-host cluster when services or etcd members are killed, suspended or lose data."""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from clustercli.call import CallError
from tests.support.addresses import LoopbackNet
from tests.support.cli import run_cli
from tests.support.cluster_hosts import (
    ClusterHost,
    cards_of,
    cli_json,
    cluster_hosts,
    get_cluster,
    get_members,
    join_all,
    wait_cycles,
    wait_leader,
    wait_voters,
)
from tests.support.procs import START, mark_logs, suspend, wait_until

CARDS = {"L0P1", "L0P2", "L0P3"}


@pytest.fixture(scope="module")
def three(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[ClusterHost]]:
    with cluster_hosts(tmp_path_factory.mktemp("faults"), LoopbackNet.pick(), 3) as hosts:
        join_all(hosts)
        yield hosts


@pytest.fixture
def hosts(three: list[ClusterHost]) -> list[ClusterHost]:
    """Three healthy hosts, restored even if the previous test failed."""
    for host in three:
        if host.running.returncode is not None:
            host.start()
    settle(three)
    return three


def settle(hosts: list[ClusterHost]) -> None:
    wait_voters(hosts[0], 3)
    for host in hosts:
        wait_until(host.etcd.has_leader, f"{host.name}'s etcd has a leader")
    wait_leader(hosts)


def wait_document(
    via: ClusterHost, predicate: Callable[[dict[str, Any]], object], what: str
) -> dict[str, Any]:
    """Poll get_cluster until `predicate` holds, and return the result."""

    def probe() -> dict[str, Any] | None:
        with contextlib.suppress(CallError):
            document = get_cluster(via)
            return document if predicate(document) else None
        return None

    return wait_until(probe, what, every=0.1)


def wait_cards(via: ClusterHost) -> None:
    """Wait until get_cluster lists all cards."""
    wait_document(via, lambda document: set(cards_of(document)) == CARDS, "all cards")


def member_ids(host: ClusterHost) -> dict[str, str]:
    return {member["host"]: member["member_id"] for member in get_members(host)["members"]}


def test_another_host_leads_when_the_leaders_service_is_killed(hosts: list[ClusterHost]) -> None:
    leader = wait_leader(hosts)
    others = [host for host in hosts if host is not leader]
    etcd_pid = leader.etcd_pid()
    ids = member_ids(hosts[0])
    leader.running.kill()
    wait_until(lambda: not Path(f"/proc/{etcd_pid}").exists(), "etcd exits with its service")
    follower = wait_until(
        lambda: next((h for h in others if wait_leader(hosts, others[0]) is h), None),
        "another host is leader",
    )
    wait_cards(follower)
    leader.start()
    settle(hosts)
    assert member_ids(hosts[0]) == ids, "the restarted host keeps its member ID"


def test_clean_stop_transfers_leadership(hosts: list[ClusterHost]) -> None:
    leader = wait_leader(hosts)
    other = next(host for host in hosts if host is not leader)
    assert leader.running.stop() == 0
    wait_until(lambda: wait_leader(hosts, other) is not leader, "another host is leader")
    leader.start()
    settle(hosts)


def test_another_members_data_is_never_served(hosts: list[ClusterHost]) -> None:
    victim, donor = hosts[2], hosts[1]
    ids = member_ids(hosts[0])
    victim.running.kill()
    donor.running.kill()
    shutil.rmtree(victim.data_dir)
    shutil.copytree(donor.data_dir, victim.data_dir)
    donor.start()
    victim.start()
    victim.running.wait_event(
        "etcd member down", 30.0, after=START, where=lambda e: "its data" in e["reason"]
    )
    settle(hosts)
    now = member_ids(hosts[0])
    assert now["host-3"] != ids["host-3"]
    assert now["host-2"] == ids["host-2"]


def test_suspended_member_is_kept_and_works_again(hosts: list[ClusterHost]) -> None:
    ids = member_ids(hosts[0])
    pid = hosts[2].etcd_pid()
    suspend(pid)
    try:
        wait_leader(hosts)  # Raft may have to choose another leader first
        wait_cycles(hosts, 5)
        wait_cards(hosts[2])  # served through the other members
        assert member_ids(hosts[0]) == ids
    finally:
        os.kill(pid, signal.SIGCONT)
    settle(hosts)


def test_without_quorum_get_members_works_and_get_cluster_fails(
    hosts: list[ClusterHost],
) -> None:
    before = get_members(hosts[0])
    pids = [hosts[1].etcd_pid(), hosts[2].etcd_pid()]
    for pid in pids:
        suspend(pid)
    try:
        assert [m["member_id"] for m in get_members(hosts[0])["members"]] == [
            m["member_id"] for m in before["members"]
        ]
        outcome = run_cli("--host", hosts[0].api, "get_cluster")
        assert outcome.returncode == 1
        assert "quorum" in outcome.stderr
        assert outcome.stderr.count("\n") == 1
        removal = run_cli("--host", hosts[0].api, "--timeout", "6", "remove_node", "-n", "host-2")
        assert removal.returncode == 1
        assert "clustercli recover" in removal.stderr
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)
    settle(hosts)
    document = wait_document(hosts[0], lambda document: document["hosts"], "the hosts")
    assert [host["enabled"] for host in document["hosts"]] == [1, 1, 1]


def test_remove_node_is_refused_when_it_would_cost_the_quorum(hosts: list[ClusterHost]) -> None:
    hosts[2].running.suspend()
    pid = hosts[2].etcd_pid()
    suspend(pid)
    try:
        # Raft may have to choose another leader first.
        wait_document(hosts[0], lambda document: document["hosts"], "the other members respond")
        outcome = run_cli("--host", hosts[0].api, "remove_node", "-n", "host-2")
        assert outcome.returncode == 1
        assert "quorum would be lost" in outcome.stderr
        assert get_cluster(hosts[0])["hosts"][1]["enabled"] == 1
    finally:
        os.kill(pid, signal.SIGCONT)
        hosts[2].running.resume()
    settle(hosts)


def test_host_that_was_removed_while_it_was_down_stays_out_until_add_node(hosts: list[ClusterHost]) -> None:
    gone = hosts[2]
    old_id = member_ids(hosts[0])[gone.name]
    gone.running.stop()
    shutil.copytree(gone.data_dir, gone.directory / "old")
    assert cli_json(hosts[0], "remove_node", "-n", gone.name)["forgotten_serials"] == []
    gone.start()
    gone.running.wait_event("host left the cluster", after=START)
    quorum = {"members": 2, "tolerated_failures": 0}
    cluster = wait_document(hosts[0], lambda document: document["etcd_quorum"] == quorum, "two are left")
    assert [host["enabled"] for host in cluster["hosts"]] == [1, 1, 0]
    assert cards_of(cluster)["L0P3"]["slot"] >= 0, "its card keeps its slot"
    refused = run_cli("--host", gone.api, "get_cluster")
    assert refused.returncode == 1
    assert "not in a cluster" in refused.stderr
    # Restoring the old data directory must not bring the old member back.
    gone.running.stop()
    shutil.rmtree(gone.data_dir)
    (gone.directory / "old").rename(gone.data_dir)
    gone.start()
    assert not gone.member_file.exists()
    mark = mark_logs()
    cli_json(gone, "add_node", "-n", hosts[0].api)
    gone.running.wait_event("etcd data archived", after=mark)
    settle(hosts)
    assert member_ids(hosts[0])[gone.name] != old_id
    document = wait_document(gone, lambda document: document["hosts"], "the hosts")
    assert [host["enabled"] for host in document["hosts"]] == [1, 1, 1]
