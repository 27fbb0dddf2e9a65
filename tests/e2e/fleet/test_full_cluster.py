"""The whole fleet as processes: three cluster hosts with mTLS, two agents and an HTTP engine."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import socket
import sys
import urllib.error
import urllib.request
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
import yaml
from google.protobuf.message import Message

from akv.v1 import fleet_pb2
from akv.v1.fleet_pb2_grpc import FleetServiceStub
from clustercli.call import CallError
from clustercli.output import to_document
from clustercli.target import Target
from tests.support.addresses import LoopbackNet
from tests.support.agents import write_config
from tests.support.cli import Outcome, run_cli
from tests.support.cluster_calls import call_cluster
from tests.support.cluster_hosts import (
    ClusterHost,
    cli_json,
    cluster_hosts,
    join_all,
    wait_leader,
)
from tests.support.procs import START, Program, mark_logs, python_module, wait_until
from tests.support.shards import ENGINE, kill_shards

SECONDS = 60.0


@dataclass
class FleetFixture:
    hosts: list[ClusterHost]
    folder: Path
    net: LoopbackNet
    agents: dict[str, Program] = field(default_factory=dict)

    def start_agent(self, node: str, number: int) -> None:
        pki = self.folder / node / "pki"
        if not pki.exists():
            cli_json(self.hosts[0], "pki", "issue", "--role", "agent", "--name", node, "--out", str(pki))
        keys = {f"cluster_{key}": str(pki / f"{key}.pem") for key in ("ca", "cert", "key")}
        hosts = ",".join(host.api for host in self.hosts)
        config = write_config(self.folder / node, node, hosts, address=self.net.host(100 + number), **keys)
        command = python_module("controlplane.fleet.agent", "--config", str(config))
        self.agents[node] = Program(command, name=node)

    def live_host(self) -> ClusterHost:
        """Return the last running host, which is usually a standby."""
        return next(host for host in reversed(self.hosts) if host.running.returncode is None)

    def cli(self, *arguments: str) -> dict[str, Any]:
        return cli_json(self.live_host(), *arguments)

    def run(self, *arguments: str) -> Outcome:
        """Run clustercli with text output and assert that it succeeds."""
        outcome = run_cli("--host", self.live_host().cli_target, *arguments)
        assert outcome.returncode == 0, outcome.stderr
        return outcome

    def call(self, method: str, request: Message) -> dict[str, Any] | None:
        """Call FleetService directly, for polling. Return None on failure."""
        target = Target(self.live_host().cli_target)
        try:
            response = call_cluster(
                target, 10.0, method, lambda stub: getattr(stub, method), request, FleetServiceStub
            )
        except CallError:
            return None
        return to_document(response)

    def shards(self) -> dict[str, dict[str, Any]]:
        document = self.call("ListShards", fleet_pb2.ListShardsRequest())
        return {} if document is None else {shard["shard_id"]: shard for shard in document["shards"]}

    def wait_running(self, *shards: str) -> dict[str, dict[str, Any]]:
        def settled() -> dict[str, dict[str, Any]] | None:
            found = self.shards()
            matches = set(found) == set(shards) and all(s["state"] == "running" for s in found.values())
            return found if matches else None

        return wait_until(settled, f"{shards} run", SECONDS, every=0.3)

    def model(self, replicas: int, *flags: str) -> str:
        """Write a model file for the HTTP engine and return its path."""
        command = [sys.executable, str(ENGINE), "--host", "{address}", "--port", "{port}", *flags]
        profile = {
            "name": "cpu",
            "engine": "process",
            "arguments": command,
            "health_path": "/health",
            "stop_grace_seconds": 5,
            "drain_seconds": 30,
        }
        path = self.folder / "model.yaml"
        path.write_text(yaml.safe_dump({"name": "chat", "replicas": replicas, "profiles": [profile]}))
        return str(path)


@pytest.fixture
def fleet(tmp_path: Path, loopback_net: LoopbackNet) -> Iterator[FleetFixture]:
    with cluster_hosts(tmp_path / "hosts", loopback_net, 3, secure=True) as hosts:
        join_all(hosts)
        fixture = FleetFixture(hosts, tmp_path, loopback_net)
        try:
            yield fixture
        finally:
            for agent in fixture.agents.values():
                agent.stop()
            for node in fixture.agents:
                kill_shards(tmp_path / node / "state" / "shards")


def get(address: str, path: str = "/environment") -> dict[str, Any]:
    with urllib.request.urlopen(f"http://{address}{path}", timeout=10) as response:
        return dict(json.load(response))


def test_models_run_crash_drain_and_outlive_their_agent_and_the_leader(fleet: FleetFixture) -> None:
    for number, node in enumerate(("gpu-1", "gpu-2"), start=1):
        fleet.start_agent(node, number)

    def ready() -> dict[str, Any] | None:
        document = fleet.call("ListNodes", fleet_pb2.ListNodesRequest())
        states = [node["state"] for node in document["nodes"]] if document else []
        return document if states == ["ready", "ready"] else None

    nodes = wait_until(ready, "both nodes are ready", SECONDS, every=0.3)
    assert [node["node_id"] for node in nodes["nodes"]] == ["gpu-1", "gpu-2"]
    applied = fleet.run("fleet", "models", "apply", "--wait", fleet.model(2))
    assert "chat is written: revision 1, 2 replicas" in applied.stdout
    assert "chat-0-0: running on gpu-" in applied.stderr
    before = fleet.wait_running("chat-0-0", "chat-1-0")
    assert {shard["node_id"] for shard in before.values()} == {"gpu-1", "gpu-2"}

    check_logs(fleet, before["chat-0-0"])
    check_crash(fleet, before["chat-0-0"])
    check_agent_killed(fleet, before["chat-1-0"])
    check_leader_killed(fleet)
    check_drain(fleet)

    check_text_output(fleet)
    stopped = fleet.run("fleet", "models", "stop", "chat")
    assert "Model chat is stopped" in stopped.stdout
    assert fleet.shards() == {}
    fleet.cli("fleet", "models", "delete", "chat")
    assert fleet.cli("fleet", "models")["models"] == []


def check_text_output(fleet: FleetFixture) -> None:
    listing = fleet.run("fleet", "nodes").stdout
    assert [line.split()[:2] for line in listing.splitlines() if "gpu-" in line] == [
        ["gpu-1", "ready"],
        ["gpu-2", "ready"],
    ]
    address, _, port = fleet.wait_running("chat-0-0", "chat-1-0")["chat-1-0"]["address"].rpartition(":")
    command = ("--host", fleet.live_host().cli_target, "fleet", "models", "start", "chat", "--replicas", "1")
    with (
        socket.create_connection((address, int(port)), SECONDS) as request,
        Program(python_module("clustercli", *command)) as start,
    ):
        start.wait_line("scaled down to 1 replicas", after=START)
        request.close()  # it has kept the shard draining
        assert start.wait_exit() == 0
        assert "Model chat: 1 replicas running" in start.tail()
    assert "Model chat: 1 replicas running" in fleet.run("fleet", "models", "start", "chat").stdout
    table = fleet.run("fleet", "shards", "--model", "chat").stdout
    assert "chat-0-0" in table
    assert "chat-1-0" not in table
    assert fleet.cli("fleet", "models", "show", "chat")["models"][0]["replicas"] == 1
    desired = fleet.cli("fleet", "provision", "none-such=1.0")
    assert [node["not_installable"] for node in desired["nodes"]] == [["none-such"]] * 2
    waited = run_cli("--host", fleet.live_host().cli_target, "fleet", "provision", "--wait")
    assert waited.returncode == 1
    assert waited.stderr == "clustercli: fleet provision: no connected node can install none-such\n"
    assert fleet.cli("fleet", "provision", "--nothing")["engines"] == []
    assert "chat-0-0" in fleet.run("fleet", "nodes", "show", "gpu-2").stdout


def check_logs(fleet: FleetFixture, shard: dict[str, Any]) -> None:
    get(shard["address"])

    def logged() -> dict[str, Any] | None:
        logs = fleet.cli("fleet", "nodes", "logs", shard["node_id"], shard["shard_id"])
        return logs if any("GET /environment" in line for line in logs["lines"]) else None

    logs = wait_until(logged, "the request is logged", SECONDS, every=0.3)
    assert {"agent", shard["shard_id"]} <= set(logs["sources"])
    command = (
        "--host",
        fleet.live_host().cli_target,
        "fleet",
        "nodes",
        "logs",
        shard["node_id"],
        shard["shard_id"],
        "--follow",
    )
    with Program(python_module("clustercli", *command)) as follower:
        follower.wait_line("GET /environment", SECONDS, after=START)
        mark = mark_logs()
        with contextlib.suppress(urllib.error.HTTPError):
            get(shard["address"], "/written-later")
        follower.wait_line("GET /written-later", SECONDS, after=mark)
    refused = run_cli(
        "--host", fleet.live_host().cli_target, "fleet", "nodes", "logs", shard["node_id"], "nothing"
    )
    assert refused.returncode == 1
    assert "agent" in refused.stderr


def check_crash(fleet: FleetFixture, shard: dict[str, Any]) -> None:
    request = urllib.request.Request(f"http://{shard['address']}/crash", method="POST")
    with contextlib.suppress(OSError, urllib.error.URLError):
        urllib.request.urlopen(request, timeout=10)

    def again() -> dict[str, Any] | None:
        found = fleet.shards().get(shard["shard_id"])
        fresh = found is not None and found["generation"] > shard["generation"]
        return found if found and fresh and found["state"] == "running" else None

    restarted = wait_until(again, "the shard restarts", SECONDS, every=0.3)
    assert (restarted["failures"], restarted["exit_code"]) == (1, 41)
    assert "fatal: simulated crash" in restarted["last_output"]


def check_agent_killed(fleet: FleetFixture, shard: dict[str, Any]) -> None:
    node = shard["node_id"]
    pid = get(shard["address"])["pid"]
    first = fleet.cli("fleet", "nodes", "show", node)["incarnation"]
    os.kill(fleet.agents[node].pid, signal.SIGKILL)
    fleet.agents[node].wait_exit(20)
    assert get(shard["address"])["pid"] == pid
    fleet.start_agent(node, int(node[-1]))

    def back() -> bool:
        document = fleet.call("GetNode", fleet_pb2.GetNodeRequest(node_id=node))
        return document is not None and document["incarnation"] != first and document["summary"]["connected"]

    wait_until(back, f"{node} is back", SECONDS, every=0.3)
    after = fleet.wait_running("chat-0-0", "chat-1-0")[shard["shard_id"]]
    assert (after["generation"], after["address"]) == (shard["generation"], shard["address"])
    assert get(shard["address"])["pid"] == pid


def check_leader_killed(fleet: FleetFixture) -> None:
    before = fleet.wait_running("chat-0-0", "chat-1-0")
    pids = {name: get(shard["address"])["pid"] for name, shard in before.items()}
    leader = wait_leader(fleet.hosts, fleet.live_host())
    leader.kill_etcd()
    os.kill(leader.running.pid, signal.SIGKILL)
    leader.running.wait_exit(20)
    after = fleet.wait_running("chat-0-0", "chat-1-0")
    assert {name: s["generation"] for name, s in after.items()} == {
        name: s["generation"] for name, s in before.items()
    }
    assert {name: get(shard["address"])["pid"] for name, shard in after.items()} == pids


def check_drain(fleet: FleetFixture) -> None:
    drained = fleet.run("fleet", "nodes", "drain", "gpu-1")
    assert "Node gpu-1 is unschedulable and is empty" in drained.stdout
    shards = fleet.wait_running("chat-0-0", "chat-1-0")
    assert {shard["node_id"] for shard in shards.values()} == {"gpu-2"}
    fleet.cli("fleet", "nodes", "drain", "gpu-1", "--undo")
