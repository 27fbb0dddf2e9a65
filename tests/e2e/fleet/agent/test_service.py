"""The agent against a scripted leader over real gRPC."""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import grpc
import pytest

from akv.v1 import agent_pb2 as pb
from controlplane.fleet.agent import inventory, service
from controlplane.fleet.agent.engines.environment import DesiredEngine, Environment
from controlplane.fleet.agent.shards import shard as shard_module
from tests.support.addresses import LoopbackNet, free_port
from tests.support.agent_leader import Stream, run_leader
from tests.support.agents import agent, write_config
from tests.support.shards import ENGINE, log_text
from tests.support.waiting import eventually
from tests.support.wheels import make_wheel


def start_request(shard_id: str = "m-0-0", generation: int = 1, **fields: object) -> pb.StartShard:
    return pb.StartShard(
        request_id=f"start-{shard_id}-{generation}",
        shard_id=shard_id,
        replica_id="m-0",
        model="m",
        profile="small",
        generation=generation,
        engine="process",
        arguments=[sys.executable, str(ENGINE), "--host", "{address}", "--port", "{port}"],
        health_path="/health",
        stop_grace_seconds=5,
        **fields,  # type: ignore[arg-type]
    )


async def start_shard(stream: Stream, start: pb.StartShard) -> pb.ShardEvent:
    stream.send(start_shard=start)
    response = await stream.wait("command_response", lambda message: message.request_id == start.request_id)
    assert response.error == ""
    return await stream.event(pb.SHARD_STATE_RUNNING, start.shard_id)


def responds_to(request: str) -> Callable[[Any], bool]:
    return lambda message: bool(message.request_id == request)


async def test_register_describes_the_node(agent_folder: Path, loopback_net: LoopbackNet) -> None:
    (agent_folder / "weights" / "llama").mkdir(parents=True)
    (agent_folder / "weights" / "llama" / "model.safetensors").write_bytes(b"x" * 8192)
    async with run_leader(loopback_net.host(1)) as leader:
        roots = [{"path": str(agent_folder / "weights")}]
        path = write_config(agent_folder, "gpu-1", leader.address, weight_roots=roots)
        async with agent(path):
            register = (await leader.stream()).register
    assert register.node_id == "gpu-1"
    assert register.incarnation > 0
    assert register.cpu.count > 0
    assert register.memory_total_bytes > 1 << 29
    assert register.boot_id
    assert register.storage.file_systems
    assert [(set_.path, set_.size_bytes) for set_ in register.weights.weights] == [
        (str(agent_folder / "weights" / "llama"), 8192)
    ]
    assert {"llamacpp", "vllm", "sglang"} <= set(register.installable_engines)
    assert {"logs", "logs-follow", "drain", "remove-weights"} <= set(register.features)
    assert not register.running_shards


async def test_heartbeats_carry_only_what_changed(agent_folder: Path, loopback_net: LoopbackNet) -> None:
    root = agent_folder / "weights"
    root.mkdir()
    async with run_leader(loopback_net.host(1)) as leader:
        path = write_config(agent_folder, "gpu-1", leader.address, weight_roots=[{"path": str(root)}])
        async with agent(path) as running:
            stream = await leader.stream()
            await stream.wait("heartbeat", lambda heartbeat: heartbeat.load.cpu_count > 0)
            await eventually(lambda: len(stream.of_kind("heartbeat")) >= 5, "five heartbeats")
            assert all(not heartbeat.HasField("weights") for heartbeat in stream.of_kind("heartbeat"))
            (root / "new").write_bytes(b"y" * 4096)
            running._weights_changed()
            heartbeat = await stream.wait("heartbeat", lambda heartbeat: heartbeat.HasField("weights"))
            assert [weights.path for weights in heartbeat.weights.weights] == [str(root / "new")]
            numbers = [message.sequence for message in stream.messages]
            assert numbers == sorted(set(numbers))


async def test_reports_shard_start_and_stop(agent_folder: Path, loopback_net: LoopbackNet) -> None:
    async with (
        run_leader(loopback_net.host(1)) as leader,
        agent(write_config(agent_folder, "gpu-1", leader.address)),
    ):
        stream = await leader.stream()
        event = await start_shard(stream, start_request())
        assert event.port > 0
        await stream.wait(
            "heartbeat", lambda heartbeat: any(s.memory_rss_bytes > 1 << 20 for s in heartbeat.load.shards)
        )
        stream.send(stop_shard=pb.StopShard(request_id="stop", shard_id="m-0-0"))
        ended = await stream.event(pb.SHARD_STATE_STOPPED)
        assert ended.exit_code == 143
        stream.send(stop_shard=pb.StopShard(request_id="again", shard_id="m-0-0"))
        stream.send(stop_shard=pb.StopShard(request_id="other", shard_id="never-seen"))
        for request in ("again", "other"):
            response = await stream.wait("command_response", responds_to(request))
            assert response.gone


async def test_invalid_starts_are_rejected(agent_folder: Path, loopback_net: LoopbackNet) -> None:
    wrong = {
        "no GPU": start_request("a", gpu_uuids=["GPU-nowhere"]),
        "not installed": pb.StartShard(shard_id="b", generation=1, engine="vllm"),
        "use 1 to 128": start_request("../../etc"),
        "not below any": start_request("c", weights="/etc/passwd"),
        "gateway_socket": start_request("d", gateway=True),
        "https": start_request("e", weights="s3://bucket/model"),
        "drain_signal": start_request("f", drain_signal="SIGKILL"),
    }
    async with run_leader(loopback_net.host(1)) as leader:
        roots = [{"path": str(agent_folder / "weights")}]
        (agent_folder / "weights").mkdir()
        async with agent(write_config(agent_folder, "gpu-1", leader.address, weight_roots=roots)):
            stream = await leader.stream()
            for reason, start in wrong.items():
                start.request_id = reason
                stream.send(start_shard=start)
                response = await stream.wait("command_response", responds_to(reason))
                assert reason in response.error
    assert not list((agent_folder / "state" / "shards").iterdir())


async def test_follows_redirect_to_leader(agent_folder: Path, loopback_net: LoopbackNet) -> None:
    async with run_leader(loopback_net.host(1)) as standby, run_leader(loopback_net.host(2)) as leader:
        standby.standby_for = leader.address
        async with agent(write_config(agent_folder, "gpu-1", standby.address)):
            stream = await leader.stream()
            # After a leader change, the agent follows the redirect and registers its shard.
            await start_shard(stream, start_request())
            standby.standby_for, leader.standby_for = None, standby.address
            for open_stream in leader.streams:
                open_stream.outgoing.put_nowait(pb.LeaderMessage())  # unknown message types are ignored
            leader.close_streams()
            moved = await standby.stream()
            assert [shard.shard_id for shard in moved.register.running_shards] == ["m-0-0"]
            assert moved.register.running_shards[0].state == pb.SHARD_STATE_RUNNING
            assert moved.messages[0].sequence > stream.messages[-1].sequence


async def test_redirect_loop_is_throttled(agent_folder: Path, loopback_net: LoopbackNet) -> None:
    async with run_leader(loopback_net.host(1)) as one, run_leader(loopback_net.host(2)) as other:
        one.standby_for, other.standby_for = other.address, one.address
        async with agent(write_config(agent_folder, "gpu-1", f"{one.address},{other.address}")):
            await eventually(lambda: one.calls + other.calls >= 4, "the agent tries both hosts", 30)
            before = one.calls + other.calls
            await asyncio.sleep(1.0)
            assert one.calls + other.calls - before <= 6


async def test_it_survives_refusals_and_dead_hosts(agent_folder: Path, loopback_net: LoopbackNet) -> None:
    dead = f"{loopback_net.host(9)}:{free_port(loopback_net.host(9))}"
    async with run_leader(loopback_net.host(1)) as leader:
        leader.refuse = (grpc.StatusCode.PERMISSION_DENIED, "the certificate is not yours")
        async with agent(write_config(agent_folder, "gpu-1", f"{dead},{leader.address}")):
            await eventually(lambda: leader.calls >= 1, "the agent connects", 30)
            leader.refuse = None
            await leader.stream()


async def test_exit_event_is_resent_until_delivered(
    agent_folder: Path, loopback_net: LoopbackNet, monkeypatch: pytest.MonkeyPatch
) -> None:
    port = free_port(loopback_net.host(1))
    async with agent(write_config(agent_folder, "gpu-1", f"{loopback_net.host(1)}:{port}")) as running:
        async with run_leader(loopback_net.host(1), port=port) as leader:
            stream = await leader.stream()
            start = start_request()
            go = agent_folder / "go"
            script = f"echo final output; until [ -e {go} ]; do sleep 0.1; done; exit 7"
            start.arguments[:] = ["/bin/sh", "-c", script]
            start.health_path = ""
            await start_shard(stream, start)
        go.touch()
        await eventually(lambda: running._supervisor.running == [], "the shard exits", 30)
        async with run_leader(loopback_net.host(1), port=port) as leader:
            stream = await leader.stream()
            event = await stream.event(pb.SHARD_STATE_FAILED)
            assert (event.exit_code, list(event.last_output)) == (7, ["final output"])
            assert not stream.register.running_shards
            leader.close_streams()
            event = await (await leader.stream(1)).event(pb.SHARD_STATE_FAILED)
            assert event.exit_code == 7, "the event is resent on the next stream"
            monkeypatch.setattr(shard_module, "DEAD_STREAM_SECONDS", 0.0)
            leader.close_streams()
            again = await leader.stream(2)
            await again.wait("heartbeat")
            assert again.of_kind("shard_event") == []


async def test_hung_file_system_does_not_block_the_agent(
    agent_folder: Path, loopback_net: LoopbackNet, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A FIFO without a writer simulates the hung file system."""
    monkeypatch.setattr(service, "FIRST_SAMPLE_SECONDS", 0.5)
    monkeypatch.setattr(inventory, "STUCK_SECONDS", 0.5)
    mounts = agent_folder / "proc" / "self" / "mountinfo"
    mounts.parent.mkdir(parents=True)
    os.mkfifo(mounts)
    (agent_folder / "weights").mkdir()
    async with run_leader(loopback_net.host(1)) as leader:
        roots = [{"path": str(agent_folder / "weights")}]
        config = write_config(
            agent_folder, "gpu-1", leader.address, weight_roots=roots, proc_root=str(agent_folder / "proc")
        )
        async with agent(config):
            stream = await leader.stream()
            # Depending on the other collectors, it comes in a heartbeat or in any Register.
            await eventually(
                lambda: "weights: no response" in str(stream.messages), "the problem is reported"
            )
            assert not stream.register.HasField("weights")
            assert not any(heartbeat.HasField("weights") for heartbeat in stream.of_kind("heartbeat"))
            start = start_request()
            start.weights = "somewhere"
            for number in range(20):  # each blocks while locating its weights
                start.shard_id = f"m-{number}-0"
                stream.send(start_shard=start)
            await start_shard(stream, start_request("n-0-0"))
    with open(mounts, "w"):  # noqa: ASYNC230 - let the threads end
        pass


async def test_logs_of_agent_and_shard_by_cursor(agent_folder: Path, loopback_net: LoopbackNet) -> None:
    async with (
        run_leader(loopback_net.host(1)) as leader,
        agent(write_config(agent_folder, "gpu-1", leader.address, health_misses=0)) as running,
    ):
        stream = await leader.stream()
        await start_shard(stream, start_request())
        [shard] = running._supervisor.shards
        # Without liveness probes, the readiness probe is the engine's last output.
        await eventually(lambda: "GET /health\n" in log_text(shard), "the shim has copied the output")

        async def fetch_logs(**fields: object) -> pb.LogsResponse:
            request = pb.LogsRequest(**fields)  # type: ignore[arg-type]
            stream.send(logs_request=request)
            response: pb.LogsResponse = await stream.wait(
                "logs_response", lambda message: message.request_id == request.request_id
            )
            return response

        first = await fetch_logs(request_id="1", source="m-0-0", lines=10)
        assert first.lines[0].startswith("serving on 127.0.0.1:")
        assert list(first.sources) == ["agent", "m-0-0"]
        assert (await fetch_logs(request_id="2", source="m-0-0", lines=10, cursor=first.cursor)).lines == []
        missing = await fetch_logs(request_id="3", source="nothing", lines=10)
        assert "no log 'nothing'" in missing.error
        assert list(missing.sources) == ["agent", "m-0-0"]


@pytest.mark.programs("iperf3")
async def test_bandwidth_over_tcp_between_two_agents(agent_folder: Path, loopback_net: LoopbackNet) -> None:
    async with run_leader(loopback_net.host(1)) as leader:
        one = write_config(agent_folder / "a", "a", leader.address, address=loopback_net.host(2))
        other = write_config(agent_folder / "b", "b", leader.address, address=loopback_net.host(3))
        async with agent(one), agent(other):
            streams = [await leader.stream(0), await leader.stream(1)]
            server, client = sorted(streams, key=lambda stream: stream.register.node_id)
            test = pb.FabricTestRequest(request_id="t", side=pb.FABRIC_TEST_SIDE_SERVER, seconds=1)
            server.send(fabric_test_request=test)
            listening = await server.wait("fabric_test_listening")
            test = pb.FabricTestRequest(
                request_id="t",
                side=pb.FABRIC_TEST_SIDE_CLIENT,
                seconds=1,
                peer=loopback_net.host(2),
                tcp_port=listening.tcp_port,
            )
            client.send(fabric_test_request=test)
            results = [await side.wait("fabric_test_response") for side in (server, client)]
    assert [response.error for response in results] == ["", ""]
    assert results[0].average_gbps == pytest.approx(results[1].average_gbps, rel=0.01)
    assert results[0].average_gbps > 0.01


async def test_missing_adapter_is_reported(agent_folder: Path, loopback_net: LoopbackNet) -> None:
    async with run_leader(loopback_net.host(1)) as leader:
        path = write_config(agent_folder, "gpu-1", leader.address, sys_root=str(agent_folder / "empty-sys"))
        async with agent(path):
            stream = await leader.stream()
            stream.send(fabric_scan_request=pb.FabricScanRequest(request_id="s", hca="mlx5_0", port=1))
            scan = await stream.wait("fabric_scan_response")
            assert scan.error == "this node has no adapter 'mlx5_0' with a port 1"
            test = pb.FabricTestRequest(
                request_id="t", side=pb.FABRIC_TEST_SIDE_SERVER, hca="mlx5_0", port=1, seconds=1
            )
            stream.send(fabric_test_request=test)
            response = await stream.wait("fabric_test_response")
            assert "not installed" in response.error or "no adapter" in response.error


async def test_weights_are_removed_and_kept_with_reasons(
    agent_folder: Path, loopback_net: LoopbackNet
) -> None:
    root, shared = agent_folder / "weights", agent_folder / "shared"
    for name in ("old", "used"):
        (root / name).mkdir(parents=True)
        (root / name / "f").write_bytes(b"z" * 4096)
    shared.mkdir()
    for path in (agent_folder / "outside", shared / "theirs"):
        path.write_bytes(b"not to be removed")
    (root / "link").symlink_to(agent_folder / "outside")
    kept = {
        str(agent_folder / "outside"): "is outside this node's weight roots",
        str(shared / "theirs"): "shared weight root",
        str(root / "link"): "it is a link",
        str(root / "used"): "a shard uses",
        f"{root}/old/../used": "it has . or .. in it",
        str(root): "a weight root",
    }
    roots = [{"path": str(root)}, {"path": str(shared), "shared": True}]
    async with (
        run_leader(loopback_net.host(1)) as leader,
        agent(write_config(agent_folder, "gpu-1", leader.address, weight_roots=roots)),
    ):
        stream = await leader.stream()
        await start_shard(stream, start_request(weights=str(root / "used")))
        stream.send(remove_weights=pb.RemoveWeights(request_id="r", paths=[str(root / "old"), *kept]))
        response = await stream.wait("remove_weights_response")
        assert list(response.removed) == [str(root / "old")]
        assert response.freed_bytes == 4096
        assert [one.path for one in response.kept] == list(kept)
        for one in response.kept:
            assert kept[one.path] in one.reason
        left = [str(root / "used"), str(shared / "theirs")]
        await stream.wait("heartbeat", lambda heartbeat: [w.path for w in heartbeat.weights.weights] == left)
    assert (agent_folder / "outside").read_bytes() == (shared / "theirs").read_bytes()
    assert (root / "used" / "f").exists()


async def test_interrupted_install_resumes_from_cached_wheels(
    agent_folder: Path, loopback_net: LoopbackNet
) -> None:
    wheels = agent_folder / "wheels"
    make_wheel(wheels, "1.5")
    tiny = {
        "package": "tiny-engine",
        "requirement": "tiny-engine=={version}",
        "command": ["{env}/bin/tiny-engine", "serve"],
        "probe": ["{env}/bin/python", "-c", "import tiny_engine"],
        "pip_arguments": ["--no-index", "--find-links", str(wheels)],
    }
    endless = {**tiny, "probe": ["{env}/bin/python", "-c", "import time; time.sleep(600)"]}
    desired = [pb.DesiredEngine(engine="tiny", version="1.5"), pb.DesiredEngine(engine="none", version="1")]

    def states(**reached: str) -> Callable[[Any], bool]:
        return lambda heartbeat: {e.engine: e.state for e in heartbeat.provision.engines} == reached

    async with run_leader(loopback_net.host(1)) as leader:
        async with agent(write_config(agent_folder, "gpu-1", leader.address, engines={"tiny": endless})):
            stream = await leader.stream()
            assert "tiny" in stream.register.installable_engines
            stream.send(provision=pb.Provision(engines=desired))
            await stream.wait("heartbeat", states(tiny="verifying", none="wanted"))
        # Remove the index, and add a truncated wheel to the download cache.
        next(wheels.iterdir()).unlink()
        kept = Environment(agent_folder / "engines", DesiredEngine("tiny", "1.5")).wheels
        (kept / "torch-9-py3-none-any.whl").write_bytes(next(kept.iterdir()).read_bytes()[:50])
        async with agent(write_config(agent_folder, "gpu-1", leader.address, engines={"tiny": tiny})):
            stream = await leader.stream(1)
            stream.send(provision=pb.Provision(engines=desired))
            await stream.wait("heartbeat", lambda heartbeat: heartbeat.engines.versions.get("tiny") == "1.5")
            await stream.wait("heartbeat", states(tiny="installed", none="unsupported"))
            start = start_request(shard_id="t-0-0")
            start.engine, start.health_path = "tiny", ""
            start.arguments[:] = ["--port", "{port}"]
            stream.send(start_shard=start)
            ended = await stream.event(pb.SHARD_STATE_FAILED)
            assert ended.error == "exited unexpectedly with code 0"
            assert ended.last_output[0].startswith("tiny engine 1.5 serve --port ")
