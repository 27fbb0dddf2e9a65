"""Identifies InfiniBand fabrics and compares their scans. The functions here are pure.

A fabric is identified by the GUIDs of its switches. The subnet prefix is unsuitable because most fabrics use
the default, and the master subnet manager is unsuitable because it changes with every failover.
"""

from __future__ import annotations

import copy
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass

from akv.v1 import agent_pb2 as pb
from controlplane.fleet.leader.store import FabricRecord, LinkEndRecord, LinkRecord

UP, DEGRADED, LOST = "up", "degraded", "lost"
# Limits per fabric: the lost links kept in memory, and the GUIDs and faulty links stored in etcd.
MAX_LOST_LINKS = 2048
MAX_STORED = 256

_Port = tuple[str, int]


@dataclass(frozen=True, slots=True)
class FabricState:
    """A fabric's last scan, including lost links.

    `scanned_at` is the monotonic time of the scan, or None if the state was loaded from etcd.
    """

    guids: frozenset[str]
    topology: pb.Topology
    scanned_at: float | None = None


def port_guids(topology: pb.Topology) -> frozenset[str]:
    """Return the GUIDs of the adapter ports."""
    return frozenset(end.port_guid for link in topology.links for end in (link.a, link.b)) - {""}


def identifying_guids(topology: pb.Topology) -> frozenset[str]:
    """Return the switches' GUIDs, or the port GUIDs if the fabric is two adapters cabled back to back."""
    switches = frozenset(end.guid for link in topology.links for end in (link.a, link.b) if not end.port_guid)
    return switches or port_guids(topology)


def fabric_name(scan: pb.Topology, known: Mapping[str, FabricState]) -> str:
    """Return the name of the known fabric that shares the most switches with `scan`.

    If no known fabric shares a switch, return a new name based on the scan's lowest identifying GUID.
    """
    guids = identifying_guids(scan)
    matches = sorted(
        (-len(guids & state.guids), name) for name, state in known.items() if guids & state.guids
    )
    return matches[0][1] if matches else f"ib-{min(guids)}"


def merge(scans: Sequence[pb.Topology]) -> pb.Topology:
    """Combine the scans of one fabric. A partitioned fabric has one scan per partition."""
    return pb.Topology(
        devices={device.guid: device for scan in scans for device in scan.devices}.values(),
        links={_ends(link): link for scan in scans for link in scan.links}.values(),
        subnet_managers={
            manager.guid: manager for scan in scans for manager in scan.subnet_managers
        }.values(),
        subnet_managers_error=max(scan.subnet_managers_error for scan in scans),
    )


def grade_links(before: pb.Topology, scan: pb.Topology) -> pb.Topology:
    """Return a copy of `scan` with each link's state set, plus the links that were lost since `before`.

    A link is degraded if it is slower than its best earlier rate, or slower than a parallel link between the
    same devices. A missing link counts as lost unless one of its ports is now cabled to something else.
    """
    result = copy.deepcopy(scan)
    best = {_ends(link): link.expected_gbps for link in before.links}
    parallel: dict[tuple[str, str], float] = {}
    for link in result.links:
        pair = link.a.guid, link.b.guid
        parallel[pair] = max(parallel.get(pair, 0), link.rate_gbps)
    for link in result.links:
        link.expected_gbps = max(best.get(_ends(link), 0), parallel[link.a.guid, link.b.guid])
        link.state = DEGRADED if 0 < link.rate_gbps < link.expected_gbps else UP
    cabled = {port for link in result.links for port in _ends(link)}
    for link in [link for link in before.links if cabled.isdisjoint(_ends(link))][:MAX_LOST_LINKS]:
        result.links.add(a=link.a, b=link.b, expected_gbps=link.expected_gbps, state=LOST)
    return result


def changes(before: pb.Topology, after: pb.Topology) -> Iterator[str]:
    """Describe how the subnet managers and link states differ between two results of `grade_links`."""
    if before.devices and _managers_text(before) != _managers_text(after):
        yield f"subnet managers changed to {_managers_text(after)} (were {_managers_text(before)})"
    known = {_ends(link): link for link in before.links}
    for link in after.links:
        old = known.get(_ends(link), pb.FabricLink(state=UP))
        if link.state != old.state or (link.state == DEGRADED and link.mode != old.mode):
            yield link_text(link)


def link_text(link: pb.FabricLink) -> str:
    name = " - ".join(f"{end.name} ({end.guid}) port {end.port}" for end in (link.a, link.b))
    if link.state == DEGRADED:
        return f"link degraded to {link.mode}, {link.rate_gbps:g} of {link.expected_gbps:g} Gb/s: {name}"
    return f"link lost: {name}" if link.state == LOST else f"link restored to {link.mode}: {name}"


def to_record(name: str, state: FabricState) -> FabricRecord:
    faults = [
        LinkRecord(
            _end_record(link.a),
            _end_record(link.b),
            link.mode,
            link.rate_gbps,
            link.expected_gbps,
            link.state,
        )
        for link in sorted(state.topology.links, key=_ends)
        if link.state != UP
    ]
    return FabricRecord(name, tuple(sorted(state.guids)[:MAX_STORED]), tuple(faults[:MAX_STORED]))


def from_record(record: FabricRecord) -> FabricState:
    links = [pb.FabricLink(**asdict(link)) for link in record.faults]
    return FabricState(frozenset(record.guids), pb.Topology(links=links))


def _end_record(end: pb.LinkEnd) -> LinkEndRecord:
    return LinkEndRecord(end.guid, end.name, end.port, end.port_guid)


def _ends(link: pb.FabricLink) -> tuple[_Port, _Port]:
    return (link.a.guid, link.a.port), (link.b.guid, link.b.port)


def _managers_text(topology: pb.Topology) -> str:
    return ", ".join(sorted(f"{one.state} {one.guid}" for one in topology.subnet_managers)) or "none"
