"""Scans an InfiniBand fabric with `ibnetdiscover` and parses its topology file."""

from __future__ import annotations

import re
import shutil
import time
from pathlib import Path

from akv.v1 import agent_pb2 as pb
from controlplane.base.bounded_command import CommandError, run_bounded
from controlplane.fleet.agent.discovery.infiniband import ETHERNET, read_ports
from controlplane.fleet.agent.discovery.subnet_managers import query_subnet_managers
from controlplane.fleet.agent.tasks import in_thread

PROGRAM = "ibnetdiscover"
TIMEOUT_SECONDS = 150.0
# The leader accepts messages of up to 4 MiB, and a parsed topology is smaller than its text.
MAX_OUTPUT = 3 << 20
MAX_ERROR = 400

_KINDS = {"Switch": "switch", "Ca": "adapter", "Rt": "router"}
# Nominal rate of one lane, as in the `rate` file of sysfs.
_LANE_GBPS = {
    "SDR": 2.5,
    "DDR": 5,
    "QDR": 10,
    "FDR10": 10,
    "FDR": 14,
    "EDR": 25,
    "HDR": 50,
    "NDR": 100,
    "XDR": 200,
}
# Names are printed unescaped, so a name extends to the last quote of its line.
_DEVICE = re.compile(
    r'(?P<kind>Switch|Ca|Rt)\s+(?P<ports>\d{1,3}) "\w-(?P<guid>[0-9a-f]{16})"\s+# "(?P<name>.*)"'
)
_LINK = re.compile(
    r"\[(?P<port>\d{1,3})\](?:\((?P<port_guid>[0-9a-f]+)\))?\s+"
    r'"\w-(?P<peer>[0-9a-f]{16})"\[(?P<peer_port>\d{1,3})\] ?(?:\((?P<peer_port_guid>[0-9a-f]+)\))?\s+'
    r'# [^"]*"(?P<peer_name>.*)" lid \d+ (?P<mode>\S+)[^"]*$'
)


class ScanError(Exception):
    """The port cannot be scanned, or the output is not a topology."""


async def scan(request: pb.FabricScanRequest, sys_root: Path) -> pb.FabricScanResponse:
    """Scan from the requested port. Failures are returned in the response's `error`."""
    started = time.monotonic()
    response = pb.FabricScanResponse(request_id=request.request_id)
    try:
        response.topology.CopyFrom(await _discover(request.hca, request.port or 1, sys_root))
    except (ScanError, CommandError) as error:
        response.error = str(error)
    response.duration_seconds = time.monotonic() - started
    return response


async def _discover(hca: str, number: int, sys_root: Path) -> pb.Topology:
    ports = await in_thread(lambda: read_ports(sys_root))
    port = next((port for port in ports if (port.hca, port.port) == (hca, number)), None)
    if port is None:
        raise ScanError(f"this node has no adapter {hca[:40]!r} with a port {number}")
    if port.link_layer == ETHERNET:
        raise ScanError("RoCE has no topology to scan; see clustercli fleet fabrics")
    if shutil.which(PROGRAM) is None:
        raise ScanError(f"{PROGRAM} is not installed; install infiniband-diags")
    result = await run_bounded((PROGRAM, "-C", hca, "-P", str(number)), TIMEOUT_SECONDS, MAX_OUTPUT)
    if result.code != 0:
        output = (result.errors or result.output).decode("utf-8", "replace").strip()
        raise ScanError(f"{PROGRAM} exited with code {result.code}: {output[-MAX_ERROR:]}")
    topology = parse_topology(result.output.decode("utf-8", "replace"))
    managers = await in_thread(lambda: query_subnet_managers(port))
    topology.subnet_managers.extend(managers.subnet_managers)
    topology.subnet_managers_error = managers.subnet_managers_error
    return topology


def parse_topology(text: str) -> pb.Topology:
    """Parse the format of ibnetdiscover(8), which lists each link under both of its devices.

    Raises:
        ScanError: There is no link, or a record is malformed. A malformed record is not skipped, because the
            leader would then report its link as lost.
    """
    devices: list[pb.FabricDevice] = []
    links: dict[tuple[str, int], pb.FabricLink] = {}
    for line in text.split("\n"):
        if match := _DEVICE.match(line):
            kind, ports = _KINDS[match["kind"]], int(match["ports"])
            devices.append(pb.FabricDevice(guid=match["guid"], kind=kind, name=match["name"], ports=ports))
        elif devices and (match := _LINK.match(line)):
            link = _link(devices[-1], match)
            # The two ends of a link can report different rates while the link retrains. Keep the lower rate.
            other = links.get((link.a.guid, link.a.port), link)
            links[link.a.guid, link.a.port] = min(link, other, key=lambda one: one.rate_gbps)
        elif line.startswith(("[", *_KINDS)):
            raise ScanError(f"cannot parse this line from {PROGRAM}: {line[:MAX_ERROR]!r}")
    if not links:
        raise ScanError(f"{PROGRAM} found no link; check the port's cable")
    devices.sort(key=lambda device: (device.name, device.guid))
    return pb.Topology(devices=devices, links=[links[key] for key in sorted(links)])


def _link(device: pb.FabricDevice, match: re.Match[str]) -> pb.FabricLink:
    near = _end(device.guid, device.name, match["port"], match["port_guid"])
    far = _end(match["peer"], match["peer_name"], match["peer_port"], match["peer_port_guid"])
    a, b = sorted((near, far), key=lambda end: (end.guid, end.port))
    lanes, _, speed = match["mode"].partition("x")
    rate = int(lanes) * _LANE_GBPS.get(speed, 0) if lanes.isdecimal() else 0
    return pb.FabricLink(a=a, b=b, mode=match["mode"], rate_gbps=rate)


def _end(guid: str, name: str, port: str, port_guid: str | None) -> pb.LinkEnd:
    return pb.LinkEnd(
        guid=guid, name=name, port=int(port), port_guid=port_guid.zfill(16) if port_guid else ""
    )
