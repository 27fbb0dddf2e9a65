"""Agent behaviour with a suspended, stalled or misbehaving leader."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

import psutil
import pytest

from akv.v1 import agent_pb2 as pb
from controlplane.fleet.agent import connection
from controlplane.security.pki import Role
from tests.support.addresses import LoopbackNet
from tests.support.agent_leader import run_leader
from tests.support.agents import agent, write_config
from tests.support.pki import run_authority
from tests.support.procs import START, Program, python_module
from tests.support.waiting import eventually


async def test_fails_over_from_suspended_leader(
    agent_folder: Path, loopback_net: LoopbackNet, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A suspended process keeps its sockets open, so only keepalive pings detect it."""
    timers = ("grpc.keepalive_time_ms", "grpc.keepalive_timeout_ms", "grpc.http2.ping_timeout_ms")
    options = tuple({**dict(connection.CHANNEL_OPTIONS), **dict.fromkeys(timers, 500)}.items())
    monkeypatch.setattr(connection, "CHANNEL_OPTIONS", options)
    folder = str(run_authority().once(Role.HOST, "leader").ca.parent)
    with Program(python_module("tests.support.agent_leader", loopback_net.host(1), folder)) as first:
        line = await asyncio.to_thread(first.wait_line, "serving at", after=START)
        async with run_leader(loopback_net.host(2)) as second:
            hosts = f"{line.split()[-1]},{second.address}"
            async with agent(write_config(agent_folder, "gpu-1", hosts)) as running:
                await eventually(
                    lambda: running._connection._session is not None, "the agent is connected", 30
                )
                first.suspend()
                await second.stream()


@pytest.mark.parametrize(
    ("count", "size", "reason"),
    [
        (connection.MAX_QUEUED + 1, 1, "messages are queued for the leader"),
        (8, 1 << 20, "read no message for 0.5 s"),
    ],
)
async def test_reconnects_when_leader_stops_reading(
    agent_folder: Path,
    loopback_net: LoopbackNet,
    monkeypatch: pytest.MonkeyPatch,
    count: int,
    size: int,
    reason: str,
) -> None:
    monkeypatch.setattr(connection, "WRITE_SECONDS", 0.5)
    reasons: list[str] = []
    monkeypatch.setattr(
        connection.LeaderConnection, "_log_failure", lambda link, host, error, refused: reasons.append(error)
    )
    async with run_leader(loopback_net.host(1)) as leader:
        leader.stop_reading = True
        async with agent(write_config(agent_folder, "gpu-1", leader.address)) as running:
            await eventually(lambda: running._connection._session is not None, "the agent is connected", 30)
            for number in range(count):
                lines = ["x" * size]
                response = pb.AgentMessage(logs_response=pb.LogsResponse(request_id=str(number), lines=lines))
                assert running._connection.send(response)
            await leader.stream(1)
    assert reason in reasons[0]


async def test_reconnects_leak_no_tasks_or_descriptors(
    agent_folder: Path, loopback_net: LoopbackNet, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection, "FIRST_RETRY", 0.001)
    monkeypatch.setattr(connection, "LONGEST_RETRY", 0.002)
    process = psutil.Process()
    async with (
        run_leader(loopback_net.host(1)) as leader,
        agent(write_config(agent_folder, "gpu-1", leader.address)),
    ):
        before: tuple[int, int] | None = None
        for number in range(100):
            stream = await leader.stream(number)
            stream.closed.set()
            if number == 20:
                before = (process.num_fds(), len(asyncio.all_tasks()))
        await leader.stream(100)
        assert before is not None
        await eventually(
            lambda: process.num_fds() <= before[0] + 8 and len(asyncio.all_tasks()) <= before[1] + 8,
            f"descriptors and tasks are as before, {before}",
        )
    numbers = [stream.messages[0].sequence for stream in leader.streams]
    assert numbers == sorted(set(numbers))


async def test_malformed_commands_get_responses(agent_folder: Path, loopback_net: LoopbackNet) -> None:
    async with (
        run_leader(loopback_net.host(1)) as leader,
        agent(write_config(agent_folder, "gpu-1", leader.address)),
    ):
        stream = await leader.stream()
        stream.send()
        stream.send(start_shard=pb.StartShard())
        stream.send(stop_shard=pb.StopShard())
        stream.send(drain_shard=pb.DrainShard(seconds=float("nan")))
        stream.send(drain_shard=pb.DrainShard(seconds=-1e300))
        stream.send(fabric_test_request=pb.FabricTestRequest())
        stream.send(fabric_scan_request=pb.FabricScanRequest(hca="../../../etc", port=2**32 - 1))
        stream.send(logs_request=pb.LogsRequest(source="../../etc/passwd", lines=2**32 - 1))
        stream.send(logs_request=pb.LogsRequest(lines=2**32 - 1, cursor="9" * 5000))
        stream.send(remove_weights=pb.RemoveWeights(paths=["/", "", "\0", "/proc/self/root"] * 300))
        stream.send(
            provision=pb.Provision(engines=[pb.DesiredEngine(engine="x/../..", version="; rm -rf /")])
        )
        await stream.wait("heartbeat", lambda heartbeat: heartbeat.HasField("provision"))
        kinds = {
            "command_response": 4,
            "logs_response": 2,
            "fabric_test_response": 1,
            "fabric_scan_response": 1,
            "remove_weights_response": 1,
        }
        await eventually(
            lambda: all(len(stream.of_kind(kind)) == count for kind, count in kinds.items()),
            "all commands get a response",
            30,
        )
        assert len(leader.streams) == 1


async def test_concurrent_commands_are_bounded(agent_folder: Path, loopback_net: LoopbackNet) -> None:
    async with (
        run_leader(loopback_net.host(1)) as leader,
        agent(write_config(agent_folder, "gpu-1", leader.address)) as running,
    ):
        stream = await leader.stream()
        for number in range(400):
            stream.send(logs_request=pb.LogsRequest(request_id=str(number), lines=1))
        await stream.wait("logs_response", lambda message: message.request_id == "0")
        assert len(running._commands._tasks) <= 64
        await eventually(
            lambda: len(stream.of_kind("logs_response")) == 400, "all requests get a response", 30
        )
        errors = {response.error for response in stream.of_kind("logs_response")}
        assert errors <= {"", "64 commands are in progress on this node; try again"}
        assert len(leader.streams) == 1
        late = pb.LogsRequest(request_id="late", lines=1)
        await eventually(lambda: not running._commands._tasks, "all are done", 30)
        stream.send(logs_request=late)
        await stream.wait("logs_response", lambda message: message.request_id == "late")


async def test_start_is_rejected_when_state_is_unwritable(
    agent_folder: Path, loopback_net: LoopbackNet
) -> None:
    async with (
        run_leader(loopback_net.host(1)) as leader,
        agent(write_config(agent_folder, "gpu-1", leader.address)),
    ):
        stream = await leader.stream()
        (agent_folder / "state" / "shards" / "m-0-0").write_text("a file where its directory should be")
        start_request = pb.StartShard(
            request_id="s", shard_id="m-0-0", generation=1, engine="process", arguments=["/bin/true"]
        )
        stream.send(start_shard=start_request)
        response = await stream.wait("command_response")
        assert "cannot write shard state" in response.error
    os.unlink(agent_folder / "state" / "shards" / "m-0-0")
