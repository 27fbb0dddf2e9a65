"""Three hosts with real etcd members: forming the cluster, cards and health, and what clustercli shows."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
from collections.abc import Callable, Iterator
from typing import Any

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection_pb2, reflection_pb2_grpc

from controlplane.etcd.client import EtcdClient
from controlplane.etcd.snapshot import read_snapshot
from controlplane.model.cards import ClusterSnapshot
from tests.support.addresses import LoopbackNet
from tests.support.cli import run_cli
from tests.support.cluster_hosts import (
    ClusterHost,
    card,
    cards_of,
    cli_json,
    cluster_hosts,
    get_cluster,
    join_all,
    wait_cycles,
)
from tests.support.procs import DEFAULT_TIMEOUT, mark_logs, python_environment, python_module, wait_until

pytestmark = pytest.mark.gate


@pytest.fixture(scope="module")
def hosts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[ClusterHost]]:
    with cluster_hosts(tmp_path_factory.mktemp("three"), LoopbackNet.pick(), 3) as hosts:
        for host in hosts:
            host.start_exporter()
        join_all(hosts)
        wait_healthy(hosts)
        yield hosts


def wait_healthy(hosts: list[ClusterHost]) -> None:
    """Wait until every card is healthy. A slow exporter can make one briefly unknown."""
    serials = {"L0P1", "L0P2", "L0P3"}

    def probe() -> bool:
        current = cards_of(get_cluster(hosts[0]))
        return {serial for serial, entry in current.items() if entry["health_xdp"] == 0} == serials

    wait_until(probe, "every card is healthy", every=0.1)


def wait_card(host: ClusterHost, serial: str, predicate: Callable[[dict[str, Any]], bool]) -> dict[str, Any]:
    """Wait until the card satisfies `predicate` in get_cluster."""

    def probe() -> dict[str, Any] | None:
        current = cards_of(get_cluster(host)).get(serial)
        return current if current is not None and predicate(current) else None

    return wait_until(probe, f"card {serial} reaches the expected state", every=0.1)


def snapshot(host: ClusterHost) -> ClusterSnapshot:
    """Read the records directly from etcd."""

    async def read() -> ClusterSnapshot:
        async with EtcdClient([f"{host.address}:2379"], call_seconds=10.0) as client:
            return await read_snapshot(client)

    return asyncio.run(read())


def test_get_cluster_json_output(hosts: list[ClusterHost]) -> None:
    wait_healthy(hosts)
    document = cli_json(hosts[1], "get_cluster")
    assert document["name"] == "kv-cache"
    assert document["etcd_quorum"] == {"members": 3, "tolerated_failures": 1}
    assert document["etcd_learners"] == 0
    assert [(host["host"], host["enabled"]) for host in document["hosts"]] == [
        ("host-1", 1),
        ("host-2", 1),
        ("host-3", 1),
    ]
    current = cards_of(document)["L0P2"]
    assert (current["device"], current["health_xdp"], current["state"]) == ("xdp2", 0, "running")
    assert current["addresses"] == ["tcp:127.0.0.1:4420"]
    assert 0 <= current["slot"] < 8
    assert document["leader"] in {"host-1", "host-2", "host-3"}
    assert len(document["fingerprint"]) == 16


def test_every_host_gives_the_same_members_and_cluster(hosts: list[ClusterHost]) -> None:
    members = [cli_json(host, "get_members") for host in hosts]
    for listing in members:
        del listing["status"]["gateways_unknown"]  # it ends a fixed time after the election
    assert members[0] == members[1] == members[2]
    assert [m["client_urls"] for m in members[0]["members"]] == [[f"http://{h.address}:2379"] for h in hosts]
    uuids = {get_cluster(host)["cluster_uuid"] for host in hosts}
    assert uuids == {members[0]["cluster_uuid"]}


def test_plain_get_cluster_prints_json_into_a_pipe_and_a_table_on_a_terminal(
    hosts: list[ClusterHost],
) -> None:
    arguments = ("--host", hosts[0].api, "get_cluster")
    assert json.loads(run_cli(*arguments).stdout)["etcd_quorum"] == {"members": 3, "tolerated_failures": 1}
    screen, terminal = os.openpty()
    with open(screen, "rb", buffering=0) as shown, open(terminal, "wb") as stdout:
        command = python_module("clustercli", *arguments)
        subprocess.run(command, stdout=stdout, env=python_environment(), timeout=DEFAULT_TIMEOUT, check=True)
        assert b"cluster kv-cache" in shown.readline()


def test_table_output(hosts: list[ClusterHost]) -> None:
    outcome = run_cli("--host", hosts[0].api, "get_cluster", "--output", "table")
    assert outcome.returncode == 0
    for word in ("cluster kv-cache", "host-1", "L0P1", "0 healthy", "etcd quorum of 3, tolerates 1"):
        assert word in outcome.stdout
    assert "voter" in run_cli("--host", hosts[0].api, "get_members").stdout


def test_create_and_add_are_idempotent_and_refuse_another_cluster(hosts: list[ClusterHost]) -> None:
    uuid = get_cluster(hosts[0])["cluster_uuid"]
    assert cli_json(hosts[0], "create_cluster", "--name", "kv-cache")["cluster_uuid"] == uuid
    assert cli_json(hosts[2], "add_node", "-n", hosts[0].api)["cluster_uuid"] == uuid
    other = run_cli("--host", hosts[0].api, "create_cluster", "--name", "other")
    assert other.returncode == 1
    assert "host-1 is in cluster kv-cache" in other.stderr
    assert len(cli_json(hosts[0], "get_members")["members"]) == 3


@pytest.mark.parametrize(
    ("arguments", "code", "expected"),
    [
        (["remove_node", "-n", "nobody"], 1, ["no host nobody", "host-1, host-2, host-3"]),
        (["remove_node", "-n", "a/b"], 1, ["not a host name"]),
        (["create_cluster", "--name", "bad name"], 1, ["invalid cluster name"]),
        (["add_node", "-n", "192.0.2.1"], 1, ["not a loopback address"]),
        (["add_node", "-n", "1:2:3:4"], 1, ["more than one colon"]),
        (["add_node"], 2, ["Missing option"]),
        (["--output", "xml", "get_cluster"], 2, ["xml"]),
    ],
)
def test_errors_have_a_message_and_an_exit_code(
    hosts: list[ClusterHost], arguments: list[str], code: int, expected: list[str]
) -> None:
    outcome = run_cli("--host", hosts[0].api, *arguments)
    assert outcome.returncode == code
    assert all(word in outcome.stderr for word in expected), outcome.stderr


def test_health_checking_and_reflection_are_on(hosts: list[ClusterHost]) -> None:
    with grpc.insecure_channel(hosts[0].api) as channel:
        request = health_pb2.HealthCheckRequest(service="akv.v1.ClusterService")
        response = health_pb2_grpc.HealthStub(channel).Check(request, timeout=15)
        assert response.status == health_pb2.HealthCheckResponse.SERVING
        listed = reflection_pb2_grpc.ServerReflectionStub(channel).ServerReflectionInfo(
            iter([reflection_pb2.ServerReflectionRequest(list_services="")]), timeout=15
        )
        names = {service.name for service in next(listed).list_services_response.service}
        assert {"akv.v1.ClusterService", "grpc.health.v1.Health"} <= names


def test_health_follows_the_exporter_and_is_unknown_without_it(
    hosts: list[ClusterHost],
) -> None:
    host = hosts[1]
    host.set_cards(card(2, state="stopped"))
    sick = wait_card(hosts[0], "L0P2", lambda c: c["health_xdp"] == 1 and c["state"] == "stopped")
    assert "xdp_service_status 0" in sick["reason"]
    host.set_cards(card(2))
    wait_card(hosts[0], "L0P2", lambda c: c["health_xdp"] == 0)
    assert host.exporter is not None
    host.exporter.kill()
    wait_card(hosts[0], "L0P2", lambda c: c["health_xdp"] == 2)
    record = next(r for r in snapshot(hosts[0]).health if r.xdp_serial == "L0P2")
    assert record.last_known == 0
    host.start_exporter()
    wait_healthy(hosts)


@pytest.mark.parametrize("script", ["sleep 60", "exit 3", "echo garbage", 'echo \'{"cards": [{"id": 7}]}\''])
def test_broken_card_cli_removes_nothing_and_is_logged_once(hosts: list[ClusterHost], script: str) -> None:
    host = hosts[2]
    mark = mark_logs()
    host.set_cli(script)
    host.running.wait_event("card CLI failed", after=mark)
    revision = [r for r in snapshot(hosts[0]).cards if r.host == host.name]
    wait_cycles(hosts, 4)
    assert [r for r in snapshot(hosts[0]).cards if r.host == host.name] == revision
    assert len(host.running.events("card CLI failed", after=mark)) == 1
    mark = mark_logs()
    host.set_cards(card(3))
    host.running.wait_event("card CLI recovered", after=mark)


def test_unlisted_card_is_removed_and_returns_to_its_slot(
    hosts: list[ClusterHost],
) -> None:
    before = get_cluster(hosts[0])
    slot = cards_of(before)["L0P3"]["slot"]
    hosts[2].set_cards()
    wait_until(lambda: "L0P3" not in cards_of(get_cluster(hosts[0])), "the card is gone")
    gone = get_cluster(hosts[0])
    assert gone["fingerprint"] == before["fingerprint"]
    wait_until(lambda: not [r for r in snapshot(hosts[0]).health if r.xdp_serial == "L0P3"], "no health")
    hosts[2].set_cards(card(3, port=5555) | {"id": "xdp9"})
    back = wait_card(hosts[0], "L0P3", lambda c: c["health_xdp"] == 0)
    assert (back["device"], back["slot"], back["addresses"]) == ("xdp9", slot, ["tcp:127.0.0.1:5555"])
    hosts[2].set_cards(card(3))
    wait_card(hosts[0], "L0P3", lambda c: c["device"] == "xdp3")


def test_nothing_is_written_while_nothing_changes(hosts: list[ClusterHost]) -> None:
    """Retried, because a slow scrape on a busy machine is a real change."""

    def quiet() -> bool:
        wait_healthy(hosts)
        before = snapshot(hosts[0]).revision
        wait_cycles(hosts, 5)
        return snapshot(hosts[0]).revision == before

    wait_until(quiet, "cycles without a write", 60.0)


def test_leader_logs_one_summary_per_cycle(hosts: list[ClusterHost]) -> None:
    completed = [summary for summary in wait_cycles(hosts, 3) if "aborted" not in summary]
    assert "3 voters" in completed[-1]
