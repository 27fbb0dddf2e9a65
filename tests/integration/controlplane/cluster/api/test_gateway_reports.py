"""CacheService on two hosts with a real etcd, in an election that the test controls."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock
from uuid import uuid4

import grpc
import pytest

from akv.v1 import cache_pb2 as pb
from akv.v1 import cache_pb2_grpc
from controlplane.base.request_errors import Unavailable
from controlplane.cluster.api import gateway_reports
from controlplane.cluster.api.cache_service import CacheServicer
from controlplane.cluster.api.gateway_reports import GatewayReports
from controlplane.cluster.api.namespaces import NamespaceAdmin
from controlplane.etcd.election import ElectionState, campaign
from controlplane.etcd.lease import Lease
from controlplane.etcd.snapshot import read_snapshot
from controlplane.health.namespace_usage import NamespaceUsage
from controlplane.model.generations import next_generation
from controlplane.model.namespaces import REPORT_WARMUP_SECONDS
from tests.support.cluster_records import ClusterRecords
from tests.support.counting_client import CountingClient
from tests.support.etcd import EtcdCluster

SECONDS = 30.0
GATEWAY = str(uuid4())


class Host:
    """One host's CacheService. `skew` advances its clock."""

    def __init__(self, etcd: EtcdCluster) -> None:
        self.client = CountingClient(etcd.endpoints, call_seconds=SECONDS)
        self.election = ElectionState()
        self.skew = 0.0
        self.events: list[tuple[str, ...]] = []
        self.reports = GatewayReports(
            lambda: self.election, grpc.aio.insecure_channel, lambda: time.monotonic() + self.skew
        )
        rest: Any = SimpleNamespace(
            membership=object(),
            client=self.client,
            request_client=self.client,
            snapshot=lambda _: read_snapshot(self.client),
            record=lambda *event: self.events.append(event),
            read=AsyncMock(return_value=NamespaceUsage(set())),
        )
        self.server = grpc.aio.server()
        namespaces = NamespaceAdmin(rest, rest, rest, self.reports, rest)
        CacheServicer("host", rest, rest, rest, self.reports, namespaces, rest).service().register(
            self.server
        )
        self.api = f"127.0.0.1:{self.server.add_insecure_port('127.0.0.1:0')}"
        self._channel = grpc.aio.insecure_channel(self.api)
        self.stub: cache_pb2_grpc.CacheServiceAsyncStub = cache_pb2_grpc.CacheServiceStub(self._channel)

    async def lead(self, follower: Host) -> None:
        await follower.resign()
        leadership = await campaign(self.client, await Lease.grant(self.client, 600), "host")
        assert leadership is not None
        self.election, self.skew = ElectionState(self.client, leadership, "host", self.api), 0.0
        follower.election = ElectionState(leader="host", leader_api=self.api)

    async def resign(self) -> None:
        if self.election.leadership is not None:
            await self.election.leadership.lease.close()
        self.election = ElectionState()

    async def report(self, **fields: Any) -> None:
        await self.stub.ReportGateway(pb.ReportGatewayRequest(gateway_id=GATEWAY, **fields), timeout=SECONDS)

    async def namespaces(self) -> pb.ListNamespacesResponse:
        return await self.stub.ListNamespaces(pb.ListNamespacesRequest(), timeout=SECONDS)

    async def drain(self) -> pb.GetDrainResponse:
        return await self.stub.GetDrain(pb.GetDrainRequest(xdp_serial="L0P0"), timeout=SECONDS)

    async def close(self) -> None:
        await self.resign()
        await self._channel.close()
        await self.reports.close()
        await self.server.stop(None)
        await self.client.close()


Hosts = tuple[Host, Host]
UNKNOWN_DRAIN = pb.GetDrainResponse(xdp_serial="L0P0")


@pytest.fixture
async def hosts(etcd: EtcdCluster) -> AsyncIterator[Hosts]:
    ClusterRecords(etcd.members[0], str(uuid4())).join("L0P0")
    hosts = Host(etcd), Host(etcd)
    for host in hosts:
        await host.server.start()
    yield hosts
    for host in hosts:
        await host.close()


async def test_reports_reach_the_leader_without_a_call_to_etcd(hosts: Hosts) -> None:
    leader, follower = hosts
    await leader.lead(follower)
    leader.skew = REPORT_WARMUP_SECONDS
    for receiver, name in ((leader, "first"), (follower, "second")):
        calls = [host.client.counts.calls for host in hosts]
        await receiver.report(namespaces={name: ""})
        assert [host.client.counts.calls for host in hosts] == calls
        for host in hosts:
            listed = pb.CacheNamespace(
                name=name, gateways=1, gateways_behind=0, used_bytes=0, cleared_bytes=0
            )
            assert await host.namespaces() == pb.ListNamespacesResponse(namespaces=[listed])
            drain = await host.drain()
            assert (drain.gateways, drain.gateways_behind, drain.HasField("progress")) == (0, 1, True)


async def test_every_host_shows_the_leaders_traffic_without_etcd_and_none_without_a_leader(
    hosts: Hosts,
) -> None:
    leader, follower = hosts
    await leader.lead(follower)
    leader.skew = 10
    counts = pb.TrafficCounts(name="chat", prompt_blocks=4, prompt_hits=3, lookup_latency=[0] * 18)
    calls = [host.client.counts.calls for host in hosts]
    await follower.report(hostname="gpu-1", traffic=pb.TrafficSample(id=1, seconds=10, namespaces=[counts]))
    leader.skew = 40
    for host in hosts:
        traffic = await host.stub.GetTraffic(pb.GetTrafficRequest(), timeout=SECONDS)
        assert traffic.cluster.current.hit_ratio == pytest.approx(0.75)
        assert [gateway.hostname for gateway in traffic.gateways] == ["gpu-1"]
    assert [host.client.counts.calls for host in hosts] == calls
    await leader.resign()
    for host in hosts:
        with pytest.raises(grpc.aio.AioRpcError) as failed:
            await host.stub.GetTraffic(pb.GetTrafficRequest(), timeout=SECONDS)
        assert failed.value.code() is grpc.StatusCode.UNAVAILABLE


async def test_each_term_starts_unknown_and_empty(hosts: Hosts) -> None:
    first, second = hosts
    for leader, follower in (hosts, (second, first), hosts):
        await leader.lead(follower)
        for host in hosts:
            assert await host.namespaces() == pb.ListNamespacesResponse(gateways_unknown=True)
        await follower.report(namespaces={"a": ""}, draining_serials=["L0P0"])
        for host in hosts:
            listed = pb.CacheNamespace(name="a", used_bytes=0, cleared_bytes=0)
            assert list((await host.namespaces()).namespaces) == [listed]
            assert await host.drain() == UNKNOWN_DRAIN
        leader.skew = REPORT_WARMUP_SECONDS
        assert (await follower.drain()).gateways == 1


@pytest.mark.parametrize("leader_state", ["none", "deposed", "down"])
async def test_clears_need_no_leader(hosts: Hosts, leader_state: str) -> None:
    leader, follower = hosts
    if leader_state != "none":
        await leader.lead(follower)
        leader.skew = REPORT_WARMUP_SECONDS
        await (leader.resign() if leader_state == "deposed" else leader.server.stop(None))
    await follower.stub.RecordClears(pb.RecordClearsRequest(clears={"a": "7" * 32}), timeout=SECONDS)
    assert len(follower.events) == 1
    listed = await follower.namespaces()
    (cleared,) = listed.namespaces
    assert (cleared.name, cleared.generation) == ("a", next_generation("", "7" * 32))
    assert listed.gateways_unknown
    assert await follower.drain() == UNKNOWN_DRAIN
    response = await follower.stub.ClearNamespace(pb.ClearNamespaceRequest(name="a"), timeout=SECONDS)
    assert response.namespace.generation not in {"", cleared.generation}
    with pytest.raises(grpc.aio.AioRpcError) as failed:
        await follower.stub.PruneNamespaces(pb.PruneNamespacesRequest(), timeout=SECONDS)
    assert failed.value.code() is grpc.StatusCode.UNAVAILABLE


async def test_a_malformed_report_does_not_replace_the_last_one(hosts: Hosts) -> None:
    leader, follower = hosts
    await leader.lead(follower)
    await follower.report(namespaces={"a": ""})
    for namespaces in ({"": ""}, {"a": str(2**57 - 1)}):
        with pytest.raises(grpc.aio.AioRpcError) as failed:
            await follower.report(namespaces=namespaces)
        assert failed.value.code() is grpc.StatusCode.INVALID_ARGUMENT
        assert [namespace.name for namespace in (await leader.namespaces()).namespaces] == ["a"]


async def test_a_forward_that_times_out_gets_a_new_channel_and_cancels_no_other(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    received = asyncio.Event()
    answer = asyncio.Event()
    channels: list[grpc.aio.Channel] = []

    async def answer_late(_request: bytes, _context: Any) -> bytes:
        received.set()
        await answer.wait()
        return pb.ForwardReportResponse().SerializeToString()

    def open_channel(target: str) -> grpc.aio.Channel:
        channels.append(grpc.aio.insecure_channel(target))
        return channels[-1]

    handler: grpc.RpcMethodHandler[bytes, bytes] = grpc.unary_unary_rpc_method_handler(answer_late)
    service = grpc.method_handlers_generic_handler("akv.v1.CacheService", {"ForwardReport": handler})
    leader = grpc.aio.server(handlers=[service])
    election = ElectionState(leader_api=f"127.0.0.1:{leader.add_insecure_port('127.0.0.1:0')}")
    reports = GatewayReports(lambda: election, open_channel)
    report = pb.ReportGatewayRequest(gateway_id=GATEWAY)
    await leader.start()
    try:
        monkeypatch.setattr(gateway_reports, "FORWARD_SECONDS", SECONDS)
        honest = asyncio.create_task(reports.submit("honest", report))
        await asyncio.wait_for(received.wait(), SECONDS)
        with monkeypatch.context() as patch:
            patch.setattr(gateway_reports, "FORWARD_SECONDS", 0.01)
            with pytest.raises(Unavailable):
                await reports.submit("flooder", report)
        answer.set()
        await honest
        await reports.submit("honest", report)
        first, second = channels
        assert first.get_state() is grpc.ChannelConnectivity.SHUTDOWN
        assert second.get_state() is grpc.ChannelConnectivity.READY
    finally:
        await reports.close()
        await leader.stop(None)


async def test_a_namespace_lists_the_last_use_of_each_model_on_any_gateway(hosts: Hosts) -> None:
    leader, follower = hosts
    await leader.lead(follower)
    times = {"old llama": ("llama", 100), "qwen": ("qwen", 200), "llama": ("llama", 300)}
    uses = {
        name: pb.ModelUse(namespace="chat", model=model, last_used=at) for name, (model, at) in times.items()
    }
    await follower.report(namespaces={"chat": ""}, model_uses=[uses["qwen"], uses["old llama"]])
    other = pb.ReportGatewayRequest(gateway_id=str(uuid4()), model_uses=[uses["llama"]])
    await follower.stub.ReportGateway(other, timeout=SECONDS)
    [listed] = (await follower.namespaces()).namespaces
    assert list(listed.models) == [uses["llama"], uses["qwen"]]
