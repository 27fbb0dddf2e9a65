"""When the leader scans, and how much it writes."""

from __future__ import annotations

import pytest
from akv.v1 import agent_pb2 as pb
from akv.v1 import fleet_pb2

from controlplane.fleet.fabric import scanner
from controlplane.store import schema
from tests.support.etcd import EtcdCluster
from tests.support.fleet import SECONDS, leading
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
        assert "did not reach it" in fabric.problems[0]
