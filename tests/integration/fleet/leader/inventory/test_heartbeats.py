"""Heartbeats sent over real streams, as seen through the operator API."""

from __future__ import annotations

import itertools
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any

import pytest

from akv.v1 import agent_pb2 as pb
from akv.v1 import fleet_pb2
from controlplane.fleet.leader.inventory.nodes import FleetTimeouts
from tests.support.etcd import EtcdCluster
from tests.support.fleet import SECONDS, FleetHost, SimAgent, leading
from tests.support.manual_clock import ManualClock
from tests.support.waiting import eventually

# Kind, subject, before, after.
Event = tuple[str, str, str, str]


@dataclass
class ReportingNode:
    """A registered node, and its latest GetNode response in `details`."""

    host: FleetHost
    agent: SimAgent
    stub: Any
    details: fleet_pb2.GetNodeResponse = field(default_factory=fleet_pb2.GetNodeResponse)
    _numbers: Iterator[int] = field(default_factory=lambda: itertools.count(1))

    async def heartbeat(self, **parts: Any) -> tuple[set[str], list[Event]]:
        """Send a heartbeat. Return the names of the changed fields and the new events."""
        before = self.details
        await self.agent.send(heartbeat=pb.Heartbeat(**parts))
        number = next(self._numbers)
        # A marker heartbeat shows when the first has been processed.
        await self.agent.send(heartbeat=pb.Heartbeat(load=pb.NodeLoad(load1=number)))
        node = self.host.term.inventory.nodes[self.agent.node_id]

        def processed() -> bool:
            return node.facts is not None and node.facts.load is not None and node.facts.load.load1 == number

        await eventually(processed, "the heartbeat is applied", SECONDS)
        request = fleet_pb2.GetNodeRequest(node_id=self.agent.node_id)
        self.details = await self.stub.GetNode(request, timeout=SECONDS)
        events = self.details.events[len(before.events) :]
        return changed(before.node, self.details.node), [
            (e.kind, e.subject, e.before, e.after) for e in events
        ]

    @property
    def rates(self) -> list[tuple[str, int, float, float]]:
        return [
            (rate.hca, rate.port, rate.transmit_bytes_per_second, rate.receive_bytes_per_second)
            for rate in self.details.rates
        ]


def changed(before: pb.Register, after: pb.Register) -> set[str]:
    return {
        one.name
        for one in pb.Register.DESCRIPTOR.fields
        if getattr(before, one.name) != getattr(after, one.name)
    }


@asynccontextmanager
async def reporting_node(
    host: FleetHost, node: str = "gpu-1", gpus: int = 2, **fields: Any
) -> AsyncIterator[ReportingNode]:
    async with host.agent(node, gpus=gpus) as agent, host.operator() as stub:
        await agent.connect(**fields)
        await agent.receive("ack")
        reporter = ReportingNode(host, agent, stub)
        await reporter.heartbeat()
        yield reporter


async def test_second_register_replaces_the_inventory(host: FleetHost) -> None:
    async with reporting_node(host) as node:
        await node.heartbeat(new_problems=[pb.Problem(text="xid 79")])
        assert [problem.text for problem in node.details.node.problems] == ["xid 79"]
        node.agent.gpus = 1
        await node.agent.send(register=node.agent.description())
        parts, _ = await node.heartbeat()
        assert parts == {"gpus", "problems"}
        assert (len(node.details.node.gpus), list(node.details.node.problems)) == (1, [])
        assert host.term.connections.nodes() == ["gpu-1"]


def fabrics(*names: str) -> pb.FabricsReport:
    return pb.FabricsReport(fabrics=[pb.FabricAttachment(fabric=name) for name in names])


def installing(state: str, detail: str = "") -> pb.ProvisionReport:
    engine = pb.EngineInstall(engine="vllm", version="2", state=state, detail=detail)
    return pb.ProvisionReport(engines=[engine])


def domain(cluster: str) -> pb.GpuFabricReport:
    return pb.GpuFabricReport(
        gpus=[pb.GpuFabric(index=n, state="completed", cluster_uuid=cluster) for n in range(2)]
    )


def managed_by(manager: str) -> pb.IbPortsReport:
    return pb.IbPortsReport(ports=[pb.IbPort(hca="mlx5_0", port=1, state="ACTIVE", sm_guid=manager)])


XID = [pb.Problem(text="xid 79")]
# Heartbeat fields, expected changed fields, expected events.
BEATS: list[tuple[dict[str, Any], set[str], list[Event]]] = [
    ({}, set(), []),
    ({"gpu_memory": pb.GpuMemoryReport(gpus=[pb.GpuMemory(index=1, used_bytes=9)])}, {"gpus"}, []),
    ({"new_problems": XID}, {"problems"}, [("problem", "node", "", "xid 79")]),
    ({"new_problems": XID}, set(), []),
    ({"storage": pb.StorageReport(file_systems=[pb.Storage(path="/data", free_bytes=1)])}, {"storage"}, []),
    ({"weights": pb.WeightsReport()}, {"weights"}, []),
    ({"memory_total_bytes": 77}, {"memory_total_bytes"}, [("memory", "", str(1 << 40), "77")]),
    (
        {"engines": pb.EnginesReport(versions={"vllm": "2", "sglang": "1"})},
        {"engines"},
        [("engines", "", "vllm 1", "sglang 1, vllm 2")],
    ),
    ({"engines": pb.EnginesReport()}, {"engines"}, [("engines", "", "sglang 1, vllm 2", "")]),
    ({"provision": installing("downloading", "50 %")}, {"provision"}, []),
    (
        {"provision": installing("failed", "disk")},
        {"provision"},
        [("provision", "vllm 2", "downloading", "failed: disk")],
    ),
    (
        {"ib_ports": managed_by("guid-b")},
        {"ib_ports"},
        [("subnet-manager", "mlx5_0/1", "guid-a", "guid-b")],
    ),
    ({"fabrics": fabrics()}, {"fabrics"}, [("fabrics", "", "ib0", "")]),
    ({"fabrics": fabrics("ib0", "ib1")}, {"fabrics"}, [("fabrics", "", "", "ib0, ib1")]),
    ({"gpu_fabric": domain("one")}, {"gpus"}, [("nvlink-domain", "", "", "one/0")]),
    ({"gpu_fabric": domain("other")}, {"gpus"}, [("nvlink-domain", "", "one/0", "other/0")]),
    ({"imex": pb.Imex(state="stopped")}, {"imex"}, [("imex", "", "running", "stopped")]),
]


async def test_heartbeat_changes_only_its_fields(host: FleetHost, capsys: pytest.CaptureFixture[str]) -> None:
    initial: dict[str, Any] = {
        "weights": pb.WeightsReport(weights=[pb.Weights(path="/w/a")]),
        "provision": installing("downloading", "1 %"),
        "ib_ports": managed_by("guid-a"),
        "fabrics": fabrics("ib0"),
        "imex": pb.Imex(state="running"),
    }
    async with reporting_node(host, **initial) as node:
        capsys.readouterr()
        for heartbeat, parts, events in BEATS:
            assert await node.heartbeat(**heartbeat) == (parts, events), heartbeat
        assert [gpu.memory_used_bytes for gpu in node.details.node.gpus] == [0, 9]
        assert (node.details.summary.gpus_unhealthy, node.details.summary.gpus_free) == (1, 1)
    logged = capsys.readouterr().out
    for _, _, events in BEATS:
        for kind, _, _, _ in events:
            assert f"node {kind}" in logged
    assert logged.count("node provision") == 1


async def test_load_is_stored_without_an_event(host: FleetHost) -> None:
    async with reporting_node(host) as node:
        load = pb.NodeLoad(cpu_percent=50, shards=[pb.ShardLoad(shard_id="m-0-0", cpu_cores=1.5)])
        await node.agent.send(heartbeat=pb.Heartbeat(load=load))
        facts = host.term.inventory.nodes["gpu-1"]
        await eventually(
            lambda: facts.facts is not None and facts.facts.load == load, "the heartbeat is applied"
        )
        details = await node.stub.GetNode(fleet_pb2.GetNodeRequest(node_id="gpu-1"), timeout=SECONDS)
        assert details.load == load
        assert len(details.events) == len(node.details.events)


async def test_problems_of_node_without_gpus_are_shown(host: FleetHost) -> None:
    async with reporting_node(host, "plain", gpus=0) as node:
        parts, events = await node.heartbeat(new_problems=[pb.Problem(text="fan")])
        assert (parts, events) == ({"problems"}, [("problem", "node", "", "fan")])
        assert list(node.details.summary.problems) == ["fan"]
        assert (node.details.summary.gpus, node.details.summary.gpus_unhealthy) == (0, 0)


def port_counters(*readings: int) -> pb.IbPortsReport:
    """Build counters for ports 1, 2, ... from the bytes sent. Each port receives twice as much."""
    return pb.IbPortsReport(
        ports=[
            pb.IbPort(hca="mlx5_0", port=n, counters={"port_xmit_data": sent, "port_rcv_data": 2 * sent})
            for n, sent in enumerate(readings, start=1)
        ]
    )


async def test_counters_become_rates(etcd: EtcdCluster) -> None:
    clock = ManualClock()
    no_expiry = FleetTimeouts(suspect=1e6, lost=1e6)
    async with (
        leading(etcd, clock=clock, timeouts=no_expiry) as host,
        reporting_node(host, ib_ports=port_counters(1000)) as node,
    ):
        for seconds, readings, sent in (
            (10, (2000,), (100.0,)),
            (10, (3000, 7000), (100.0, 0.0)),  # a first reading of the second port
            (10, (500, 8000), (0.0, 100.0)),  # the first one was reset
            (10, (1500, 9000), (100.0, 100.0)),
            (121, (99_000, 99_000), (0.0, 0.0)),  # too long ago
            (5, (99_500, 99_000), (100.0, 0.0)),
        ):
            clock.now += seconds
            await node.heartbeat(ib_ports=port_counters(*readings))
            assert node.rates == [("mlx5_0", n, rate, 2 * rate) for n, rate in enumerate(sent, start=1)]
