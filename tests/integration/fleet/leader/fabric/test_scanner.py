"""When the leader scans, and how much it writes."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from akv.v1 import agent_pb2 as pb
from akv.v1 import fleet_pb2
from controlplane.etcd import schema
from controlplane.fleet.leader.fabric import scanner
from controlplane.fleet.leader.inventory.nodes import FleetTimeouts
from controlplane.fleet.leader.store import FABRIC_CODEC
from tests.support.etcd import EtcdCluster
from tests.support.fleet import SECONDS, SimAgent, leading
from tests.support.manual_clock import ManualClock
from tests.support.waiting import eventually


def ports(*states: str) -> pb.IbPortsReport:
    return pb.IbPortsReport(
        ports=[
            pb.IbPort(hca=f"m{n}", port=1, state=state, port_guid=f"p{n}") for n, state in enumerate(states)
        ]
    )


async def test_port_changes_trigger_scans_and_writes_are_bounded(
    etcd: EtcdCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scanner, "SETTLE_SECONDS", 0.01)
    topology = pb.Topology()
    for n in range(100):
        topology.links.add(a=pb.LinkEnd(guid=f"h{n}", port_guid=f"p{n}"), b=pb.LinkEnd(guid="s", port=n))
    async with leading(etcd) as host, host.agent() as agent, host.operator() as stub:

        async def respond(message: pb.LeaderMessage) -> None:
            if request_id := message.fabric_scan_request.request_id:
                await agent.send(
                    fabric_scan_response=pb.FabricScanResponse(request_id=request_id, topology=topology)
                )

        agent.on_message = respond
        await agent.connect(ib_ports=ports("ACTIVE", "ACTIVE"))
        await eventually(lambda: "ib-s" in host.term.store.records.fabrics, "the fabric is recorded")
        assert {request.hca for request in agent.of_kind("fabric_scan_request")} == {"m0"}

        client, key = host.election.client, schema.fleet_fabric_key("ib-s")
        assert client is not None
        record = await client.get(key)
        await host.term.scanner.scan_all()
        assert await client.get(key) == record

        del topology.links[1:]
        await agent.send(heartbeat=pb.Heartbeat(ib_ports=ports("ACTIVE", "DOWN")))
        await eventually(lambda: bool(host.fleet.alarms()), "the lost links raise an alarm")
        assert len(host.events) == scanner.EVENTS_PER_WINDOW

        await agent.send(heartbeat=pb.Heartbeat(ib_ports=ports("DOWN", "DOWN")))
        await eventually(lambda: "ib-s" in host.term.scanner.missed, "no port is left to scan from")
        [fabric] = (await stub.ListFabrics(fleet_pb2.ListFabricsRequest(), timeout=SECONDS)).fabrics
        assert "did not reach the fabric" in fabric.problems[0]


def switch(guid: str, port_guid: str) -> pb.Topology:
    link = pb.FabricLink(a=pb.LinkEnd(guid="h", port_guid=port_guid), b=pb.LinkEnd(guid=guid))
    return pb.Topology(links=[link])


def answer_scans(agent: SimAgent, answer: Callable[[pb.FabricScanRequest], dict[str, Any]]) -> None:
    async def respond(message: pb.LeaderMessage) -> None:
        if message.HasField("fabric_scan_request"):
            await agent.send(**answer(message.fabric_scan_request))

    agent.on_message = respond


def scan_of(request: pb.FabricScanRequest, topology: pb.Topology) -> dict[str, Any]:
    return {"fabric_scan_response": pb.FabricScanResponse(request_id=request.request_id, topology=topology)}


def degraded_links(request: pb.FabricScanRequest) -> dict[str, Any]:
    """Invent a fabric whose faults would make the largest possible record."""
    topology, text = pb.Topology(), '"' * 200
    for n in range(300):
        end = pb.LinkEnd(guid=request.request_id[-8:], name=text, port=n)
        topology.links.add(a=end, b=pb.LinkEnd(guid=text, port=n, port_guid=text), mode=text, rate_gbps=n + 1)
    return scan_of(request, topology)


LIES: dict[str, Callable[[pb.FabricScanRequest], dict[str, Any]]] = {
    "slowness": lambda request: scan_of(request, pb.Topology()),
    "errors": lambda request: scan_of(request, pb.Topology()),
    "wrong-type": lambda request: {"logs_response": pb.LogsResponse(request_id=request.request_id)},
    "invented-fabrics": degraded_links,
}


@pytest.mark.parametrize("lie", LIES)
async def test_one_node_cannot_keep_the_fabric_of_another_from_being_scanned(
    etcd: EtcdCluster, lie: str
) -> None:
    """The liar is asked first, and some of its ports claim the honest node's subnet manager."""
    clock = ManualClock()
    liar_ports = ports(*["ACTIVE"] * 100)
    for number, port in enumerate(liar_ports.ports):
        port.sm_guid = "sm" if number < 5 else f"sm{number}"
    honest_port = pb.IbPort(hca="m0", port=1, state="ACTIVE", port_guid="honest", sm_guid="sm")
    async with (
        leading(etcd, clock=clock, timeouts=FleetTimeouts(suspect=1e9, lost=1e9)) as host,
        host.agent("a-liar") as liar,
        host.agent("honest") as honest,
    ):

        def slow_lie(request: pb.FabricScanRequest) -> dict[str, Any]:
            clock.now += 179 if lie == "slowness" else 0
            return LIES[lie](request)

        answer_scans(liar, slow_lie)
        answer_scans(honest, lambda request: scan_of(request, switch("s", "honest")))
        await liar.connect(ib_ports=liar_ports)
        await honest.connect(ib_ports=pb.IbPortsReport(ports=[honest_port]))
        await honest.receive("ack")
        await liar.receive("ack")
        for _ in range(2):
            await host.term.scanner.scan_all()
        records = host.term.store.records.fabrics
        assert "ib-s" in records
        assert len(records) <= 1 + scanner.MAX_FABRICS_PER_NODE
        assert all(len(FABRIC_CODEC.encode(record)) < 160 << 10 for record in records.values())
        assert len(liar.of_kind("fabric_scan_request")) <= 2 * (
            2 if lie == "slowness" else scanner.MAX_SCANS_PER_NODE
        )


async def test_flapping_port_cannot_fill_the_event_log(etcd: EtcdCluster) -> None:
    """Threat model: an agent cannot flood the leader or the event log."""
    clock = ManualClock()
    async with (
        leading(etcd, clock=clock, timeouts=FleetTimeouts(suspect=1e9, lost=1e9)) as host,
        host.agent("liar") as liar,
        host.agent("honest") as honest,
    ):

        async def report(agent: SimAgent, *states: str) -> None:
            await agent.send(heartbeat=pb.Heartbeat(ib_ports=ports(*states)))
            received = host.term.inventory.nodes[agent.node_id].sequence_filter
            await eventually(lambda: received.sequence == agent.sequence, "it is applied", SECONDS)

        for agent in (liar, honest):
            await agent.connect(ib_ports=ports(*["ACTIVE"] * 20))
            await agent.receive("ack")
        for minute in range(20):
            clock.now += 60
            await report(liar, *["ACTIVE" if minute % 2 else "DOWN"] * 20)
        await report(honest, *["ACTIVE"] * 19, "DOWN")
        assert len(host.events) < 30
        assert host.events[-1][1] == "honest"
