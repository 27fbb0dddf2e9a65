"""Member replacement after stuck joins, address changes, corruption, reinstalls and full disks."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from clustercli.call import CallError
from controlplane.base.files import write_atomically
from tests.support.addresses import LoopbackNet
from tests.support.cluster_hosts import (
    ClusterHost,
    card,
    cli_json,
    cluster_hosts,
    get_cluster,
    get_members,
    join_all,
    wait_leader,
    wait_quorum,
    wait_voters,
)
from tests.support.procs import START, Mark, Program, mark_logs, python_module, suspend, wait_until

SETTINGS: dict[str, Any] = {
    "AWC_LEARNER_SECONDS": "12",
    # At the short cycle of other tests, five hosts would occupy most of a core.
    "AWC_CYCLE_SECONDS": "1",
}
SMALL_DISK_MEGABYTES = 150


@pytest.fixture(scope="module")
def five(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[ClusterHost]]:
    directory = tmp_path_factory.mktemp("situations")
    with cluster_hosts(directory, LoopbackNet.pick(), 5, **SETTINGS) as hosts:
        join_all(hosts[:3])
        yield hosts


@pytest.fixture
def hosts(five: list[ClusterHost]) -> list[ClusterHost]:
    """Five running hosts, the first three in a healthy cluster, whatever the previous test left behind."""
    for host in five:
        if host.service is None or host.running.returncode is not None:
            host.start()
    for host in five[3:]:
        if host.member_file.exists():
            mark = mark_logs()
            cli_json(five[0], "remove_node", "-n", host.name)
            host.running.wait_event("host left the cluster", after=mark)
    wait_voters(five[0], 3)
    for host in five[:3]:
        wait_until(host.etcd.has_leader, f"{host.name}'s etcd has a leader", 30.0)
    wait_until(lambda: cluster_or_empty(five[0]).get("leader"), "a leader", 30.0)
    return five


def cluster_or_empty(host: ClusterHost) -> dict[str, Any]:
    """Return the get_cluster result, or an empty dict if the call fails."""
    with contextlib.suppress(CallError):
        return get_cluster(host)
    return {}


def members(host: ClusterHost) -> dict[str, dict[str, Any]]:
    with contextlib.suppress(CallError):
        return {member["host"]: member for member in get_members(host)["members"]}
    return {}


def member_id(via: ClusterHost, host: ClusterHost) -> str:
    """Return the host's member ID, or an empty string if it has none."""
    return str(members(via).get(host.name, {}).get("member_id", ""))


def wait_replaced(via: ClusterHost, host: ClusterHost, before: str) -> str:
    """Wait until the host has a new voting member, and return its ID."""
    wait_until(lambda: member_id(via, host) not in {"", before}, f"a new member of {host.name}", 60.0)
    wait_voters(via, 3, 60.0)
    return member_id(via, host)


def reasons(host: ClusterHost, *, after: Mark) -> list[str]:
    """Return the reasons of the host's `etcd member down` events."""
    return [str(event["reason"]) for event in host.running.events("etcd member down", after=after)]


def wait_reason(host: ClusterHost, text: str, *, after: Mark) -> str:
    event = host.running.wait_event("etcd member down", after=after, where=lambda e: text in e["reason"])
    return str(event["reason"])


@contextlib.contextmanager
def broken_etcd(host: ClusterHost, message: str = "boom") -> Iterator[None]:
    """Make the host's etcd exit immediately on start. The service may run the wrapper at any moment."""
    wrapper = host.directory / "etcd-fast"
    good = wrapper.read_text()
    bad = f'case "$*" in *--data-dir*) echo "{message}" >&2; exit 1;; esac; exec '
    write_atomically(wrapper, good.replace("exec ", bad), 0o755)
    try:
        yield
    finally:
        write_atomically(wrapper, good, 0o755)


def add_node_in_background(host: ClusterHost, via: ClusterHost) -> Program:
    return Program(python_module("clustercli", "--host", host.api, "add_node", "-n", via.api))


def test_stuck_learner_times_out_and_unblocks_the_next_host(hosts: list[ClusterHost]) -> None:
    stuck, next_one = hosts[3], hosts[4]
    mark = mark_logs()
    with broken_etcd(stuck):
        with add_node_in_background(stuck, hosts[0]):
            wait_until(lambda: members(hosts[0]).get(stuck.name), "a learner that does not start", 30.0)
            cli_json(next_one, "add_node", "-n", hosts[0].api)
            wait_until(
                lambda: members(hosts[0]).get(next_one.name, {}).get("started"), "the next host has joined"
            )
        # On a slow machine other learners may also time out and rejoin.
        logged = wait_until(lambda: timeout_reasons(hosts[:3], stuck, after=mark), "the learner times out")
        assert "never started" in logged[0]
        wait_reason(stuck, "previous learner was removed", after=mark)
    wait_voters(hosts[0], 5, 60.0)
    wait_quorum(hosts[0], 5)


def test_join_fails_over_when_the_contacted_host_is_suspended(
    hosts: list[ClusterHost],
) -> None:
    """That host is also the leader, so the join must wait for its lease to expire."""
    newcomer = hosts[3]
    leader = wait_leader(hosts[:3])
    other = next(host for host in hosts[:3] if host is not leader)
    mark = mark_logs()
    with add_node_in_background(newcomer, leader):
        newcomer.running.wait_event("add_node waiting", after=mark)
        leader.running.suspend()
        try:
            wait_until(lambda: members(other).get(newcomer.name, {}).get("started"), "it has joined", 60.0)
        finally:
            leader.running.resume()


def timeout_reasons(hosts: list[ClusterHost], learner: ClusterHost, *, after: Mark) -> list[str]:
    """Return the logged reasons for the learner's timeouts."""
    events = [event for host in hosts for event in host.running.events("learner timed out", after=after)]
    return [event["reason"] for event in events if event["host"] == learner.name]


def test_host_whose_peer_address_changed_gets_a_new_member(hosts: list[ClusterHost]) -> None:
    moved = hosts[1]
    before = member_id(hosts[0], moved)
    moved.running.stop()
    moved.configure(AWC_ETCD_PEER_PORT="2390", **SETTINGS)
    moved.start()
    wait_replaced(hosts[0], moved, before)
    assert members(hosts[0])[moved.name]["peer_urls"] == [f"http://{moved.address}:2390"]
    assert "changed from" in reasons(moved, after=START)[0]

    def written() -> bool:
        records = cluster_or_empty(hosts[0]).get("hosts", [])
        addresses = {host["host"]: host["addresses"]["etcd_peer"] for host in records}
        return str(addresses.get(moved.name)).endswith(":2390")

    wait_until(written, "the host record has the new address")


def test_member_with_corrupt_data_is_replaced(hosts: list[ClusterHost]) -> None:
    host = hosts[2]
    before = member_id(hosts[0], host)
    host.running.kill()
    for log in (host.data_dir / "member" / "wal").glob("*.wal"):
        with log.open("r+b") as file:  # keep the IDs in the WAL header intact
            file.seek(300)
            file.write(bytes(1 << 20))
    host.start()
    wait_reason(host, "its data is corrupt", after=START)
    wait_replaced(hosts[0], host, before)


def test_service_detects_removal_of_its_suspended_member(
    hosts: list[ClusterHost],
) -> None:
    host = hosts[2]
    pid = host.etcd_pid()
    mark = mark_logs()
    suspend(pid)  # etcd cannot notice its own removal now
    try:
        cli_json(hosts[0], "remove_node", "-n", host.name)
        host.running.wait_event("host left the cluster", after=mark)
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGCONT)
    wait_reason(host, "was removed from the cluster", after=mark)
    cli_json(host, "add_node", "-n", hosts[0].api)


def test_crash_loop_is_logged_once_and_etcd_restarts_from_its_data(
    hosts: list[ClusterHost],
) -> None:
    host = hosts[1]
    before = members(hosts[0])
    mark = mark_logs()
    with broken_etcd(host, "injected failure"):
        host.kill_etcd()
        wait_until(lambda: len(host.running.events("etcd started", after=mark)) >= 5, "five tries", 40.0)
    wait_until(host.etcd.has_leader, "it serves again", 40.0)
    messages = reasons(host, after=mark)
    assert [reason for reason in messages if "injected failure" in reason] == [
        "etcd exited with code 1: injected failure"
    ]
    assert any("code -9" in reason for reason in messages)
    wait_until(lambda: members(hosts[0]) == before, "the members are unchanged")
    assert len(messages) <= 2, "one entry for the kill and one for the crash loop"


def test_changed_host_name_fails_at_startup(hosts: list[ClusterHost]) -> None:
    host = hosts[1]
    host.running.stop()
    arguments = ("--config-dir", str(host.directory / "config"))
    environment = {**os.environ, "AWC_HOST": "renamed"}
    outcome = subprocess.run(
        python_module("controlplane.apps.awide_cluster", *arguments),
        capture_output=True,
        text=True,
        env=environment,
        timeout=60,
        check=False,
    )
    assert outcome.returncode == 2
    assert "set AWC_HOST back, or run remove_node -n host-2 first" in outcome.stderr
    host.start()


def test_peer_in_another_cluster_rejects_the_replacement(hosts: list[ClusterHost]) -> None:
    first, second = hosts[3], hosts[4]
    cli_json(first, "create_cluster", "--name", "pair")
    cli_json(second, "add_node", "-n", first.api)
    wait_until(lambda: '"peers": []' not in second.member_file.read_text(), "it knows the other host", 30.0)
    try:
        first.running.stop()
        wipe_state(first)
        first.start()
        cli_json(first, "create_cluster", "--name", "other")
        mark = mark_logs()
        shutil.rmtree(second.data_dir)
        assert "peer belongs to cluster other" in wait_reason(second, "cannot replace the member", after=mark)
        assert second.member_file.exists(), "it keeps its membership"
        cluster = wait_until(lambda: cluster_or_empty(first).get("hosts"), "the new cluster responds")
        assert [host["host"] for host in cluster] == [first.name]
    finally:
        for host in (first, second):
            host.running.stop()
            wipe_state(host)


def wipe_state(host: ClusterHost) -> None:
    """Delete member.json and etcd's data, as a reinstall would."""
    host.member_file.unlink(missing_ok=True)
    shutil.rmtree(host.data_dir, ignore_errors=True)


@pytest.mark.root
def test_full_disk_is_reported_and_loses_no_data(hosts: list[ClusterHost]) -> None:
    host = hosts[2]
    host.running.stop()
    with small_disk(host.data_dir):
        before = member_id(hosts[0], host)
        host.start()  # the mount hides the data, so the member is replaced
        present = wait_replaced(hosts[0], host, before)
        filler = host.data_dir / "filler"
        mark = mark_logs()
        fill(filler)
        with changing_cards(hosts[0]):
            wait_reason(host, "free some space", after=mark)
        wait_until(lambda: cluster_or_empty(hosts[0]), "the other members keep serving", 60.0, every=0.1)
        filler.unlink()
        wait_until(host.etcd.has_leader, "it serves again", 40.0)
        assert member_id(hosts[0], host) == present, "the member was not replaced"
        assert not any("corrupt" in reason for reason in reasons(host, after=START))
        host.running.stop()
    host.start()  # unmounting exposes the data of a removed member
    wait_replaced(hosts[0], host, present)


@contextlib.contextmanager
def small_disk(directory: Path) -> Iterator[None]:
    subprocess.run(
        ["mount", "-t", "tmpfs", "-o", f"size={SMALL_DISK_MEGABYTES}m,mode=700", "akv-test", directory],
        check=True,
    )
    try:
        yield
    finally:
        subprocess.run(["umount", "-l", directory], check=True)


def fill(path: Path) -> None:
    with path.open("wb", buffering=0) as file, contextlib.suppress(OSError):
        while True:
            file.write(bytes(1 << 16))


@contextlib.contextmanager
def changing_cards(host: ClusterHost) -> Iterator[None]:
    """The card CLI lists another port at each call, so that etcd has something to write."""
    counter = host.directory / "counter"
    count = f"n=$(( $(cat {counter} 2>/dev/null || echo 4420) % 60000 + 1 )); echo $n > {counter}"
    listed = json.dumps({"cards": [card(1)]}).replace("4420", "$n")
    host.set_cli(f"{count}\ncat <<END\n{listed}\nEND")
    try:
        yield
    finally:
        host.set_cards(card(1))
