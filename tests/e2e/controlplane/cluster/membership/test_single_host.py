"""A one-host cluster, whose member cannot be replaced."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.support.addresses import LoopbackNet
from tests.support.cli import run_cli, run_program
from tests.support.cluster_hosts import ClusterHost, cli_json, cluster_hosts, get_members, wait_voters
from tests.support.procs import START, Mark, mark_logs, wait_until


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[ClusterHost]]:
    with cluster_hosts(tmp_path_factory.mktemp("single"), LoopbackNet.pick(), 2) as hosts:
        cli_json(hosts[0], "create_cluster", "--name", "kv-cache")
        yield hosts


def wait_reason(host: ClusterHost, text: str, *, after: Mark) -> None:
    host.running.wait_event("etcd member down", after=after, where=lambda event: text in event["reason"])


def test_changed_peer_address_is_reported_with_the_fix(pair: list[ClusterHost]) -> None:
    host = pair[0]
    before = get_members(host)["members"]
    host.running.stop()
    host.configure(AWC_ETCD_PEER_PORT="2390")
    host.start()
    wait_reason(host, "set AWC_ADDRESS and AWC_ETCD_PEER_PORT back", after=START)
    host.running.stop()
    host.configure()
    host.start()
    wait_until(host.etcd.has_leader, "it serves again", 40.0)
    wait_until(lambda: get_members(host)["members"] == before, "the members are as before")


def test_duplicate_peer_address_is_rejected(pair: list[ClusterHost]) -> None:
    first, outsider = pair
    outsider.running.stop()
    environment = {"AWC_ADDRESS": first.address, "AWC_API_PORT": "5001", "AWC_ETCD_CLIENT_PORT": "2399"}
    outsider.configure(**environment)
    outsider.start()
    outcome = run_cli("--host", f"{first.address}:5001", "add_node", "-n", first.api)
    assert outcome.returncode == 1
    assert "is already used by host-1: correct AWC_ADDRESS or AWC_HOST" in outcome.stderr
    assert [member["host"] for member in get_members(first)["members"]] == ["host-1"]


def test_data_loss_does_not_create_an_empty_cluster(pair: list[ClusterHost]) -> None:
    host = pair[0]
    mark = mark_logs()
    shutil.rmtree(host.data_dir)
    wait_reason(host, "no other host can replace it: run clustercli restore", after=mark)
    mark = mark_logs()
    refused = run_cli("--host", host.api, "get_cluster")
    assert refused.returncode == 1
    assert not host.running.events("etcd started", after=mark)
    assert not list(Path(host.data_dir).glob("member/wal/*"))
    assert host.member_file.exists(), "member.json is kept"


def test_etcd_killed_before_its_first_log_entry(tmp_path: Path, loopback_net: LoopbackNet) -> None:
    """The log then lists no members, so etcd would wait for a leader forever. Covers creating and joining."""

    def kill_once_the_log_exists(host: ClusterHost) -> None:
        wait_until((host.data_dir / "member" / "wal").exists, "etcd creates its log", 120, every=0.0005)
        host.kill_etcd()

    with cluster_hosts(tmp_path, loopback_net, 2) as hosts, ThreadPoolExecutor() as pool:
        commands = [("create_cluster", "--name", "kv-cache"), ("add_node", "-n", hosts[0].api)]
        for host, command in zip(hosts, commands, strict=True):
            killed = pool.submit(kill_once_the_log_exists, host)
            cli_json(host, *command, run=run_program)
            killed.result()
        assert len(wait_voters(hosts[0], 1)["members"]) == 2
