"""AgentService over real gRPC: registration, ordering and misbehaving agents."""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import replace

import grpc
import pytest

from akv.v1 import agent_pb2 as pb
from controlplane.base.request_errors import ResourceExhausted, Unavailable
from controlplane.fleet.leader.api import agent_service
from controlplane.fleet.leader.inventory.nodes import FleetTimeouts, NodeState
from controlplane.fleet.leader.store import DesiredEngine
from tests.support.etcd import EtcdCluster
from tests.support.fleet import SECONDS, FleetHost, SimAgent, leading
from tests.support.fleet_steps import wait_closed
from tests.support.manual_clock import ManualClock
from tests.support.waiting import eventually

# For tests in which the liveness timeout must not close the stream.
NEVER_LOST = FleetTimeouts(lost=1e9)


async def test_an_agent_registers_and_is_acknowledged(host: FleetHost) -> None:
    async with host.agent(gpus=2) as agent:
        await agent.connect()
        ack = await agent.receive("ack")
        assert (ack.leader, ack.heartbeat_seconds) == ("host-1", 5.0)
        assert host.term.inventory.nodes["gpu-1"].state is NodeState.READY
        assert list((await agent.receive("provision")).engines) == []


async def test_standby_redirects_before_reading(host: FleetHost) -> None:
    standby = FleetHost("host-2")
    await standby.start()
    standby.follow(host)
    await eventually(standby.knows_leader, "the standby knows who leads")
    try:
        async with standby.agent() as agent:
            agent.open()
            code, details = await wait_closed(agent)
            assert code is grpc.StatusCode.UNAVAILABLE
            assert host.api in details
            assert await agent.leader_hint() == host.api
    finally:
        await standby.stop()


async def test_standby_without_leader_gives_no_redirect() -> None:
    host = FleetHost("host-1")
    await host.start()
    try:
        async with host.agent() as agent:
            agent.open()
            code, details = await wait_closed(agent)
            assert code is grpc.StatusCode.UNAVAILABLE
            assert "no leader is known" in details
            assert await agent.leader_hint() == ""
    finally:
        await host.stop()


@pytest.mark.parametrize(
    ("first", "reason"),
    [
        ({"heartbeat": pb.Heartbeat()}, "first message of an agent's stream must be a Register"),
        ({"register": pb.Register(incarnation=1)}, "node_id is required"),
        ({"register": pb.Register(node_id="gpu-1")}, "incarnation is required"),
        ({"register": pb.Register(node_id="../x", incarnation=1)}, "not a node name"),
        (
            {"register": pb.Register(node_id="gpu-1", incarnation=1, gpus=[pb.Gpu(uuid="a")] * 2)},
            "duplicated",
        ),
        ({"register": pb.Register(node_id="gpu-1", incarnation=1), "sequence": 0}, "numbered from 1"),
    ],
)
async def test_a_wrong_first_message_is_an_invalid_argument(
    host: FleetHost, first: dict[str, object], reason: str
) -> None:
    async with host.agent() as agent:
        agent.open()
        await agent.send(**first)  # type: ignore[arg-type]
        code, details = await wait_closed(agent)
        assert code is grpc.StatusCode.INVALID_ARGUMENT
        assert reason in details
        assert "gpu-1" not in host.term.inventory.nodes


async def test_empty_stream_is_an_invalid_argument(host: FleetHost) -> None:
    async with host.agent() as agent:
        agent.open()
        await agent.call.done_writing()
        code, details = await wait_closed(agent)
        assert code is grpc.StatusCode.INVALID_ARGUMENT
        assert "no opening message" in details


async def test_provision_lists_only_installable_engines(host: FleetHost) -> None:
    engines = (DesiredEngine("llamacpp", "b1"), DesiredEngine("vllm", "0.11", "cuda"))
    await host.term.store.put_engines(engines)
    async with host.agent("old") as old, host.agent("new") as new:
        await old.connect()
        await new.connect(installable_engines=["vllm", "sglang"])
        assert [e.engine for e in (await old.receive("provision")).engines] == ["llamacpp"]
        desired = (await new.receive("provision")).engines
        assert [(e.engine, e.version, e.variant) for e in desired] == [("vllm", "0.11", "cuda")]
        for agent in (old, new):
            assert [m.WhichOneof("message") for m in agent.received] == ["ack", "provision"]


async def test_unclaimed_shard_is_stopped(host: FleetHost) -> None:
    async with host.agent() as agent:
        unclaimed = pb.RunningShard(shard_id="x-0-0", generation=3, state=pb.SHARD_STATE_RUNNING)
        await agent.connect(running_shards=[unclaimed])
        stop = await agent.receive("stop_shard")
        assert (stop.shard_id, stop.generation) == ("x-0-0", 3)
        assert [m.WhichOneof("message") for m in agent.received] == ["ack", "provision", "stop_shard"]


async def test_reconnect_replaces_the_old_stream(
    host: FleetHost,
) -> None:
    async with host.agent() as old, host.agent() as new:
        await old.connect()
        await old.receive("ack")
        new.sequence = old.sequence
        await new.connect()
        await new.receive("ack")
        code, details = await wait_closed(old)
        assert code is grpc.StatusCode.ABORTED
        assert "newer stream" in details
        connections = host.term.connections
        assert connections.nodes() == ["gpu-1"]
        connections.send("gpu-1", pb.LeaderMessage(stop_shard=pb.StopShard(shard_id="a")))
        assert (await new.receive("stop_shard")).shard_id == "a"


async def test_node_stays_ready_after_disconnect(host: FleetHost) -> None:
    term = host.term
    async with host.agent() as agent:
        await agent.connect()
        await agent.receive("ack")
        await agent.drop()
        await eventually(lambda: term.connections.nodes() == [], "the stream is gone")
        assert term.inventory.nodes["gpu-1"].state is NodeState.READY


async def test_older_incarnation_is_rejected(host: FleetHost) -> None:
    async with host.agent(incarnation=5) as newer, host.agent(incarnation=4) as older:
        await newer.connect()
        await newer.receive("ack")
        await older.connect()
        code, details = await wait_closed(older)
        assert code is grpc.StatusCode.ALREADY_EXISTS
        assert "incarnation 5" in details
        assert "second agent" in details
        assert [(alarm.name, alarm.subject) for alarm in host.fleet.alarms()] == [
            ("identity-conflict", "gpu-1")
        ]
        assert not newer.closed.is_set()


async def test_newer_incarnation_fences_the_older(host: FleetHost) -> None:
    async with host.agent(incarnation=4) as older, host.agent(incarnation=5) as newer:
        await older.connect()
        await older.receive("ack")
        await newer.connect()
        await newer.receive("ack")
        await wait_closed(older)
        await older.connect()
        assert (await wait_closed(older))[0] is grpc.StatusCode.ALREADY_EXISTS
        assert host.term.inventory.nodes["gpu-1"].sequence_filter.incarnation == 5


async def test_duplicate_and_reordered_messages_are_dropped(host: FleetHost) -> None:
    async with host.agent() as agent:
        await agent.connect()
        await agent.receive("ack")
        node = host.term.inventory.nodes
        for sequence, memory in ((5, 500), (5, 501), (3, 300), (6, 600), (4, 400)):
            await agent.send(sequence=sequence, heartbeat=pb.Heartbeat(memory_total_bytes=memory))
        agent.sequence = 6
        await agent.send(heartbeat=pb.Heartbeat(load=pb.NodeLoad(load1=1)))
        await eventually(lambda: node["gpu-1"].facts.load is not None, "the last heartbeat came")  # type: ignore[union-attr]
        facts = node["gpu-1"].facts
        assert facts is not None
        assert facts.memory_total == 600
        kinds = [e.change.after for e in node["gpu-1"].events if e.change.kind == "memory"]
        assert kinds == ["500", "600"]


async def test_unknown_fields_and_messages_are_ignored(host: FleetHost) -> None:
    async with host.agent() as agent:
        await agent.connect()
        await agent.receive("ack")
        later = pb.AgentMessage(sequence=2, heartbeat=pb.Heartbeat(memory_total_bytes=77))
        unknown = bytes([0xFA, 0x3F, 0x03]) + b"abc"  # field 1023, length-delimited
        await agent.call.write(pb.AgentMessage.FromString(later.SerializeToString() + unknown))
        await agent.call.write(
            pb.AgentMessage.FromString(pb.AgentMessage(sequence=3).SerializeToString() + unknown)
        )
        agent.sequence = 3
        await agent.send(heartbeat=pb.Heartbeat(load=pb.NodeLoad(load1=1)))
        node = host.term.inventory.nodes["gpu-1"]
        await eventually(
            lambda: node.facts is not None and node.facts.load is not None, "the next heartbeat is applied"
        )
        assert node.facts is not None
        assert node.facts.memory_total == 77


async def test_oversized_message_closes_only_its_stream(host: FleetHost) -> None:
    async with host.agent("gpu-1") as big, host.agent("gpu-2") as other:
        await big.connect()
        await other.connect()
        await big.receive("ack")
        await big.send(logs_response=pb.LogsResponse(request_id="x", lines=["y" * (5 << 20)]))
        code, details = await wait_closed(big)
        assert code is grpc.StatusCode.RESOURCE_EXHAUSTED
        assert "larger than max" in details
        await eventually(lambda: host.term.connections.nodes() == ["gpu-2"], "only one is gone")
        await other.receive("ack")
        assert not other.closed.is_set()


async def test_stream_cannot_change_node(host: FleetHost) -> None:
    async with host.agent() as agent:
        await agent.connect()
        await agent.receive("ack")
        await agent.send(register=pb.Register(node_id="gpu-2", incarnation=1))
        code, details = await wait_closed(agent)
        assert code is grpc.StatusCode.INVALID_ARGUMENT
        assert "gpu-2" in details


# Exceeds the flow-control window of an agent that does not read.
COMMAND = pb.LeaderMessage(start_shard=pb.StartShard(shard_id="a", arguments=["x" * (64 << 10)]))


async def stall(host: FleetHost, agent: SimAgent) -> None:
    """Fill the send queue of an agent that does not read."""
    await agent.connect(read=False)
    connections = host.term.connections
    await eventually(lambda: connections.is_open(agent.node_id), "the agent is connected", SECONDS)

    async def flood() -> None:
        for _ in range(4000):
            connections.send(agent.node_id, COMMAND)
            await asyncio.sleep(0)

    with pytest.raises(ResourceExhausted, match=f"^node {agent.node_id} is not keeping up with commands$"):
        await flood()
    assert connections.get(agent.node_id).outbox.qsize() == 64


async def wait_write_timeout(host: FleetHost, clock: ManualClock, node_id: str) -> None:
    """Advance the clock until the leader closes the node's stream."""
    connections = host.term.connections

    def disconnected() -> bool:
        # Keep sending, because transport buffers may have absorbed the queue.
        with contextlib.suppress(ResourceExhausted, Unavailable):
            connections.send(node_id, COMMAND)
        clock.now += 1
        host.term.wake.set()
        return not connections.is_open(node_id)

    await eventually(disconnected, f"the stream of {node_id} is closed", SECONDS)


async def test_slow_reader_is_disconnected_without_affecting_others(
    etcd: EtcdCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(agent_service, "CLOSE_SECONDS", SECONDS)
    clock = ManualClock()
    async with (
        leading(etcd, stalls=True, clock=clock, timeouts=NEVER_LOST) as host,
        host.agent("slow") as slow,
        host.agent("quick") as quick,
    ):
        await quick.connect()
        await stall(host, slow)
        connections = host.term.connections
        connections.send("quick", pb.LeaderMessage(stop_shard=pb.StopShard(shard_id="b")))
        assert (await quick.receive("stop_shard")).shard_id == "b"
        await wait_write_timeout(host, clock, "slow")
        slow.listen()  # queued messages arrive before the status
        code, details = await wait_closed(slow)
        assert code is grpc.StatusCode.RESOURCE_EXHAUSTED
        assert details == "node slow has read no command for 30 s"
        assert not quick.closed.is_set()


async def test_connection_is_closed_if_final_status_is_not_read(
    etcd: EtcdCluster, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Otherwise the final status would stay queued behind the unread messages forever."""
    monkeypatch.setattr(agent_service, "CLOSE_SECONDS", 0.2)
    clock = ManualClock()
    async with (
        leading(etcd, stalls=True, clock=clock, timeouts=NEVER_LOST) as host,
        host.agent("deaf") as deaf,
        host.agent("quick") as quick,
    ):
        await quick.connect()
        await quick.receive("ack")
        baseline = handlers()
        await stall(host, deaf)
        assert handlers() > baseline
        await wait_write_timeout(host, clock, "deaf")
        await eventually(lambda: handlers() == baseline, "the stream's tasks finish", SECONDS)
        deaf.listen()
        assert (await wait_closed(deaf))[0] is grpc.StatusCode.UNAVAILABLE
        connections = host.term.connections
        connections.send("quick", pb.LeaderMessage(stop_shard=pb.StopShard(shard_id="b")))
        assert (await quick.receive("stop_shard")).shard_id == "b"
    logged = capsys.readouterr().out
    for event in ("agent stopped reading commands", "closed connection of unresponsive agent"):
        assert logged.count(event) == 1
    assert "node deaf has read no command for 30 s" in logged


def handlers() -> int:
    """Count the server tasks that serve streams."""
    names = [task.get_name() for task in asyncio.all_tasks()]
    return sum(
        name == "rpc_task" or "Connect" in name or name.startswith(("read-", "write-")) for name in names
    )


async def test_registration_times_out(host: FleetHost, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(agent_service, "REGISTER_SECONDS", 0.3)
    async with host.agent() as agent:
        agent.open()
        code, details = await wait_closed(agent)
        assert (code, details) == (grpc.StatusCode.INVALID_ARGUMENT, "no opening message within 0.3 s")


async def test_command_to_disconnected_node_fails(host: FleetHost) -> None:
    with pytest.raises(Unavailable, match="no agent connected: node nowhere"):
        host.term.connections.send("nowhere", pb.LeaderMessage())


async def test_revocation_closes_the_stream(host: FleetHost) -> None:
    """Threat model: an agent cannot keep its stream after revocation."""
    async with host.agent() as agent:
        await agent.connect()
        await agent.receive("ack")
        election = host.election
        host.election = replace(election, revoked=frozenset({agent.node_id, "nobody"}))
        try:
            code, details = await wait_closed(agent)
        finally:
            host.election = election
        assert code is grpc.StatusCode.PERMISSION_DENIED
        assert "revoked" in details


async def test_leadership_loss_closes_streams(host: FleetHost) -> None:
    other = FleetHost("host-2")
    await other.start()
    try:
        async with host.agent() as agent:
            await agent.connect()
            await agent.receive("ack")
            await host.resign(other)
            code, details = await wait_closed(agent)
            assert code is grpc.StatusCode.UNAVAILABLE
            assert other.api in details
            assert await agent.leader_hint() == other.api
    finally:
        await other.stop()


async def test_registration_after_leadership_loss_is_redirected(host: FleetHost) -> None:
    other = FleetHost("host-2")
    await other.start()
    try:
        baseline, term = handlers(), host.term
        async with host.agent() as agent:
            agent.open()
            await eventually(lambda: handlers() > baseline, "the host waits for its Register", SECONDS)
            await host.resign(other)
            await agent.send(register=agent.description())
            code, details = await wait_closed(agent)
            assert code is grpc.StatusCode.UNAVAILABLE
            assert details == f"this host is a standby: connect to the leader at {other.api}"
            assert await agent.leader_hint() == other.api
            assert term.connections.nodes() == []
    finally:
        await other.stop()
