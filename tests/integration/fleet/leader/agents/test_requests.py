"""Requests to agents: response matching and deadlines."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import grpc
import pytest

from akv.v1 import agent_pb2 as pb
from akv.v1 import fleet_pb2
from controlplane.base.request_errors import (
    DeadlineExceeded,
    InvalidRequest,
    NotFound,
    RequestError,
    Unavailable,
)
from controlplane.fleet.leader.agents import requests
from tests.support.fleet import SECONDS, FleetHost, SimAgent
from tests.support.waiting import eventually


async def connected(host: FleetHost, node: str = "gpu-1", **fields: Any) -> SimAgent:
    agent = host.agent(node, **fields)
    await agent.connect()
    await agent.receive("ack")
    return agent


def respond_with(agent: SimAgent, kind: str, response: Callable[[Any], dict[str, Any]]) -> None:
    async def on_message(message: pb.LeaderMessage) -> None:
        if message.HasField(kind):  # type: ignore[arg-type]
            await agent.send(**response(getattr(message, kind)))

    agent.on_message = on_message


async def test_logs_come_with_their_sources_and_a_cursor(host: FleetHost) -> None:
    async with await connected(host) as agent, host.operator() as stub:
        seen = []

        def response(request: pb.LogsRequest) -> dict[str, Any]:
            seen.append((request.source, request.lines, request.cursor))
            logs = pb.LogsResponse(
                request_id=request.request_id, lines=["a", "b"], sources=["agent", "m-0-0"], cursor="c1"
            )
            return {"logs_response": logs}

        respond_with(agent, "logs_request", response)
        first = await stub.GetLogs(fleet_pb2.GetLogsRequest(node_id="gpu-1"), timeout=SECONDS)
        assert (list(first.lines), list(first.sources)) == (["a", "b"], ["agent", "m-0-0"])
        request = fleet_pb2.GetLogsRequest(node_id="gpu-1", source="m-0-0", lines=5, cursor=first.cursor)
        await stub.GetLogs(request, timeout=SECONDS)
        assert seen == [("agent", 100, ""), ("m-0-0", 5, "c1")]
        assert len(host.term.requests) == 0


async def test_unknown_log_error_lists_sources(host: FleetHost) -> None:
    async with await connected(host) as agent:
        respond_with(
            agent,
            "logs_request",
            lambda r: {
                "logs_response": pb.LogsResponse(request_id=r.request_id, error="no log x", sources=["agent"])
            },
        )
        with pytest.raises(NotFound, match="no log x; available logs: agent"):
            await host.term.requests.logs("gpu-1", "x", 10, "")


async def test_line_limit_is_enforced(host: FleetHost) -> None:
    with pytest.raises(InvalidRequest, match="5001 lines"):
        await host.term.requests.logs("gpu-1", "agent", 5001, "")


async def test_concurrent_requests_get_their_own_responses(host: FleetHost) -> None:
    """The agent responds in reverse order, and twice to each request."""
    async with await connected(host) as agent:
        received: list[pb.LogsRequest] = []

        async def collect(message: pb.LeaderMessage) -> None:
            if message.HasField("logs_request"):
                received.append(message.logs_request)
            if len(received) == 20:
                for request in reversed(received):
                    for _ in range(2):
                        lines = [request.source]
                        await agent.send(
                            logs_response=pb.LogsResponse(request_id=request.request_id, lines=lines)
                        )

        agent.on_message = collect
        responses = await asyncio.gather(
            *(host.term.requests.logs("gpu-1", f"s{n}", 1, "") for n in range(20))
        )
        assert [list(response.lines) for response in responses] == [[f"s{n}"] for n in range(20)]
        assert len({request.request_id for request in received}) == 20
        assert len(host.term.requests) == 0


async def test_timeout_cleans_up_the_request(host: FleetHost, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(requests, "LOGS_SECONDS", 0.3)
    async with await connected(host) as agent:
        with pytest.raises(
            DeadlineExceeded, match=r"node gpu-1 did not respond to log requests within 0\.3 s"
        ):
            await host.term.requests.logs("gpu-1", "agent", 1, "")
        assert len(host.term.requests) == 0
        late = (await agent.receive("logs_request")).request_id
        await agent.send(logs_response=pb.LogsResponse(request_id=late, lines=["late"]))
        await agent.send(heartbeat=pb.Heartbeat(load=pb.NodeLoad(load1=1)))
        node = host.term.inventory.nodes["gpu-1"]
        await eventually(
            lambda: node.facts is not None and node.facts.load is not None, "the next heartbeat is applied"
        )


@pytest.mark.parametrize("cause", ["disconnect", "reconnect", "leader change"])
async def test_requests_fail_when_their_stream_closes(host: FleetHost, cause: str) -> None:
    rpcs: dict[str, Callable[[Any], Any]] = {
        "logs_request": lambda stub: stub.GetLogs(fleet_pb2.GetLogsRequest(node_id="gpu-1")),
        "fabric_scan_request": lambda stub: stub.ScanFabric(
            fleet_pb2.ScanFabricRequest(node_id="gpu-1", hca="mlx5_0", port=1)
        ),
        "fabric_test_request": lambda stub: stub.TestRail(
            fleet_pb2.TestRailRequest(client_node="gpu-2", server_node="gpu-1", seconds=5)
        ),
        "remove_weights": lambda stub: stub.RemoveNodeWeights(
            fleet_pb2.RemoveNodeWeightsRequest(node_id="gpu-1", paths=["/w"])
        ),
    }
    async with await connected(host) as agent, await connected(host, "gpu-2"), host.operator() as stub:
        calls = [rpc(stub) for rpc in rpcs.values()]
        for kind in rpcs:
            await agent.receive(kind)
        requests = host.term.requests
        assert len(requests) == len(calls)
        if cause == "disconnect":
            await agent.drop()
        elif cause == "reconnect":
            async with await connected(host, sequence=agent.sequence):
                await assert_stream_closed_errors(calls)
        else:
            await host.resign()
        await assert_stream_closed_errors(calls)
        assert len(requests) == 0


async def assert_stream_closed_errors(calls: list[Any]) -> None:
    for call in calls:
        assert await asyncio.wait_for(call.code(), SECONDS) is grpc.StatusCode.UNAVAILABLE
        assert "node gpu-1: its stream closed before it responded to" in await call.details()


async def test_cancellation_cleans_up_the_request(host: FleetHost) -> None:
    async with await connected(host) as agent, host.operator() as stub:
        call = stub.GetLogs(fleet_pb2.GetLogsRequest(node_id="gpu-1"))
        await agent.receive("logs_request")
        assert len(host.term.requests) == 1
        call.cancel()
        await eventually(lambda: len(host.term.requests) == 0, "the entry is removed", SECONDS)


async def test_response_from_wrong_node_is_dropped(host: FleetHost) -> None:
    """Threat model: an agent cannot act on behalf of another node."""
    async with await connected(host) as target, await connected(host, "gpu-2") as impostor:
        task = asyncio.create_task(host.term.requests.logs("gpu-1", "agent", 1, ""))
        request = await target.receive("logs_request")
        await impostor.send(logs_response=pb.LogsResponse(request_id=request.request_id, lines=["forged"]))
        await impostor.send(heartbeat=pb.Heartbeat(load=pb.NodeLoad(load1=1)))
        node = host.term.inventory.nodes["gpu-2"]
        await eventually(
            lambda: node.facts is not None and node.facts.load is not None, "the forged response is processed"
        )
        assert not task.done()
        await target.send(logs_response=pb.LogsResponse(request_id=request.request_id, lines=["genuine"]))
        assert list((await task).lines) == ["genuine"]


async def test_disconnected_and_unknown_nodes_give_different_errors(host: FleetHost) -> None:
    agent = await connected(host)
    await agent.close()
    await eventually(lambda: host.term.connections.nodes() == [], "the stream is gone")
    with pytest.raises(Unavailable, match="no agent connected: node gpu-1"):
        await host.term.requests.logs("gpu-1", "agent", 1, "")
    async with host.operator() as stub:
        with pytest.raises(grpc.aio.AioRpcError, match="no node 'nobody'"):
            await stub.GetLogs(fleet_pb2.GetLogsRequest(node_id="nobody"), timeout=SECONDS)


async def test_fabric_scan(host: FleetHost) -> None:
    async with await connected(host) as agent, host.operator() as stub:
        respond_with(
            agent,
            "fabric_scan_request",
            lambda r: {
                "fabric_scan_response": pb.FabricScanResponse(
                    request_id=r.request_id,
                    topology=pb.Topology(links=[pb.FabricLink(mode="4xNDR")]),
                    duration_seconds=2,
                )
            },
        )
        request = fleet_pb2.ScanFabricRequest(node_id="gpu-1", hca="mlx5_0", port=1)
        response = await stub.ScanFabric(request, timeout=SECONDS)
        assert (response.topology.links[0].mode, response.duration_seconds) == ("4xNDR", 2.0)


async def test_fabric_test_starts_client_after_server(host: FleetHost) -> None:
    async with await connected(host, "a") as client, await connected(host, "b") as server:
        test = asyncio.create_task(
            host.term.requests.test_fabric(
                ("b", pb.FabricTestRequest(side=pb.FABRIC_TEST_SIDE_SERVER, hca="s", seconds=5)),
                ("a", pb.FabricTestRequest(side=pb.FABRIC_TEST_SIDE_CLIENT, hca="c", peer="b", seconds=5)),
            )
        )
        server_request = await server.receive("fabric_test_request")
        assert client.of_kind("fabric_test_request") == []
        await server.send(
            fabric_test_listening=pb.FabricTestListening(request_id=server_request.request_id, tcp_port=7777)
        )
        client_request = await client.receive("fabric_test_request")
        assert (client_request.hca, client_request.peer, client_request.tcp_port) == ("c", "b", 7777)
        response = pb.FabricTestResponse(request_id=client_request.request_id, average_gbps=390.5)
        await client.send(fabric_test_response=response)
        assert (await test).average_gbps == 390.5
        assert len(host.term.requests) == 0


async def test_fabric_test_fails_if_server_fails(host: FleetHost) -> None:
    async with await connected(host, "a"), await connected(host, "b") as server:
        respond_with(
            server,
            "fabric_test_request",
            lambda r: {
                "fabric_test_response": pb.FabricTestResponse(request_id=r.request_id, error="no perftest")
            },
        )
        side = pb.FabricTestRequest(seconds=5)
        with pytest.raises(RequestError, match="node b could not start the test server: no perftest"):
            await host.term.requests.test_fabric(("b", side), ("a", side))


async def test_remove_weights(host: FleetHost) -> None:
    async with await connected(host) as agent, host.operator() as stub:
        respond_with(
            agent,
            "remove_weights",
            lambda r: {
                "remove_weights_response": pb.RemoveWeightsResponse(
                    request_id=r.request_id,
                    removed=r.paths[:1],
                    kept=[pb.KeptWeights(path=r.paths[1], reason="shared")],
                    freed_bytes=9,
                )
            },
        )
        request = fleet_pb2.RemoveNodeWeightsRequest(node_id="gpu-1", paths=["/a", "/b"])
        response = await stub.RemoveNodeWeights(request, timeout=SECONDS)
        assert (list(response.removed), response.kept[0].reason, response.freed_bytes) == (
            ["/a"],
            "shared",
            9,
        )


async def test_desired_engines_reach_current_and_new_nodes(host: FleetHost) -> None:
    async with await connected(host, "old") as old, host.operator() as stub:
        desired = [
            pb.DesiredEngine(engine="vllm", version="1"),
            pb.DesiredEngine(engine="llamacpp", version="2"),
        ]
        request = fleet_pb2.SetEnginesRequest(engines=desired, without_cache=True)
        response = await stub.SetEngines(request, timeout=SECONDS)
        assert [list(node.not_installable) for node in response.nodes] == [["vllm"]]
        assert [e.engine for e in (await old.receive("provision", 2)).engines] == ["llamacpp"]
        async with await connected(host, "later") as later:
            assert [e.engine for e in (await later.receive("provision")).engines] == ["llamacpp"]
        twice = fleet_pb2.SetEnginesRequest(engines=[desired[0], desired[0]])
        with pytest.raises(grpc.aio.AioRpcError, match="name each once"):
            await stub.SetEngines(twice, timeout=SECONDS)
        shown = await stub.SetEngines(fleet_pb2.SetEnginesRequest(show=True), timeout=SECONDS)
        assert [e.engine for e in shown.engines] == ["vllm", "llamacpp"]
        await stub.SetEngines(fleet_pb2.SetEnginesRequest(), timeout=SECONDS)
        assert list((await old.receive("provision", 3)).engines) == []


@pytest.mark.parametrize(
    ("engine", "version", "variant"),
    [
        ("../x", "1", ""),
        ("vllm", "; rm -rf /", ""),
        ("vllm", ">=1", ""),
        ("vllm", "", ""),
        ("vllm", "1", "~/x"),
    ],
)
async def test_invalid_engines_are_rejected(host: FleetHost, engine: str, version: str, variant: str) -> None:
    desired = [pb.DesiredEngine(engine=engine, version=version, variant=variant)]
    async with host.operator() as stub:
        with pytest.raises(grpc.aio.AioRpcError, match="invalid engine") as refused:
            await stub.SetEngines(fleet_pb2.SetEnginesRequest(engines=desired), timeout=SECONDS)
    assert refused.value.code() is grpc.StatusCode.INVALID_ARGUMENT
    assert host.term.store.records.engines == ()


async def test_connected_node_cannot_be_forgotten(host: FleetHost) -> None:
    agent = await connected(host)
    await eventually(lambda: "gpu-1" in host.term.store.records.nodes, "the node is stored", SECONDS)
    async with host.operator() as stub:
        with pytest.raises(grpc.aio.AioRpcError, match="is connected"):
            await stub.ForgetNode(fleet_pb2.ForgetNodeRequest(node_id="gpu-1"), timeout=SECONDS)
        await agent.close()
        await eventually(lambda: host.term.connections.nodes() == [], "the stream is gone")
        await stub.ForgetNode(fleet_pb2.ForgetNodeRequest(node_id="gpu-1"), timeout=SECONDS)
        assert (await stub.ListNodes(fleet_pb2.ListNodesRequest(), timeout=SECONDS)).nodes == []
    assert host.term.store.records.nodes == {}


async def test_invalid_and_unknown_models_are_rejected(host: FleetHost) -> None:
    async with host.operator() as stub:
        wrong = fleet_pb2.Model(name="Bad Name", replicas=1)
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await stub.ApplyModel(fleet_pb2.ApplyModelRequest(model=wrong), timeout=SECONDS)
        assert caught.value.code() is grpc.StatusCode.INVALID_ARGUMENT
        assert "Bad Name" in (caught.value.details() or "")
        for call, request in (
            (stub.ScaleModel, fleet_pb2.ScaleModelRequest(name="nothing", replicas=1)),
            (stub.DeleteModel, fleet_pb2.DeleteModelRequest(name="nothing")),
            (stub.ListShards, fleet_pb2.ListShardsRequest(model="nothing")),
        ):
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await call(request, timeout=SECONDS)
            assert caught.value.code() is grpc.StatusCode.NOT_FOUND
