"""Fabric identity and link grading, for the cases that the ibsim tests do not reach."""

from __future__ import annotations

from akv.v1 import agent_pb2 as pb
from controlplane.fleet.leader.fabric import topology
from controlplane.fleet.leader.fabric.topology import FabricState, fabric_name, grade_links, identifying_guids


def scan(*links: str) -> pb.Topology:
    """Build a scan from links such as "h1/1 s1/2 100". Names that start with `s` are switches."""

    def end(text: str) -> pb.LinkEnd:
        guid, port = text.split("/")
        return pb.LinkEnd(guid=guid, port=int(port), port_guid="" if guid.startswith("s") else text)

    return pb.Topology(
        links=[pb.FabricLink(a=end(a), b=end(b), rate_gbps=int(rate)) for a, b, rate in map(str.split, links)]
    )


def states(*scans: pb.Topology) -> list[str]:
    current = pb.Topology()
    for one in scans:
        current = grade_links(current, one)
    return [link.state for link in current.links]


def test_fabric_is_recognised_by_any_of_its_switches() -> None:
    first = scan("h1/1 s1/1 100", "s1/2 s2/2 100")
    record = topology.to_record(fabric_name(first, {}), FabricState(identifying_guids(first), first))
    known = {record.name: topology.from_record(record)}
    assert fabric_name(scan("s0/1 s2/2 100"), known) == "ib-s1"
    assert fabric_name(scan("h1/2 s9/1 100"), known) == "ib-s9"
    assert fabric_name(scan("h1/2 h2/1 100"), known) == "ib-h1/2"


def test_partition_loses_only_the_links_between_the_parts() -> None:
    left, right = "h1/1 s1/1 100", "h2/1 s2/1 100"
    assert states(scan(left, right, "s1/2 s2/2 100"), topology.merge([scan(left), scan(right)])) == [
        "up",
        "up",
        "lost",
    ]


def test_link_that_returns_slower_stays_degraded() -> None:
    slow = scan("h1/1 s1/1 25")
    assert states(scan("h1/1 s1/1 100"), scan(), slow, slow) == ["degraded"]


def test_first_scan_compares_parallel_links() -> None:
    assert states(scan("s1/1 s2/1 100", "s1/2 s2/2 25", "h1/1 s1/3 25")) == ["up", "degraded", "up"]


def test_recabled_port_and_unknown_rate_are_not_faults() -> None:
    assert states(scan("h1/1 s1/1 100"), scan("h1/1 s1/2 100")) == ["up"]
    assert states(scan("h1/1 s1/1 100"), scan("h1/1 s1/1 0")) == ["up"]
