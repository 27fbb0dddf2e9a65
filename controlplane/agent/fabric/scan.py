"""Scans a fabric with `ibnetdiscover`, falling back to the local port's sysfs attributes."""

from __future__ import annotations

import shutil
import time
from pathlib import Path

from akv.v1 import agent_pb2

from controlplane.agent.discovery.infiniband import ETHERNET, read_ports
from controlplane.agent.discovery.sysfs import entries, read_text
from controlplane.base.bounded_command import CommandError, run_bounded

PROGRAM = "ibnetdiscover"
TIMEOUT_SECONDS = 150.0
# The leader accepts messages of up to 4 MiB.
MAX_OUTPUT = 3 << 20
MAX_ERROR = 400
_UNSET_GID = "0000:0000:0000:0000:0000:0000:0000:0000"


async def scan(request: agent_pb2.FabricScanRequest, sys_root: Path) -> agent_pb2.FabricScanResponse:
    """Scan from the requested port. Failures are returned in the response's `error`."""
    started = time.monotonic()
    response = agent_pb2.FabricScanResponse(request_id=request.request_id)
    port_id = (request.hca, request.port or 1)
    port = next((port for port in read_ports(sys_root) if (port.hca, port.port) == port_id), None)
    if port is None:
        response.error = f"this node has no adapter {request.hca[:40]!r} with a port {port_id[1]}"
    elif port.link_layer == ETHERNET:
        response.output = _describe_local_port(port, sys_root, "RoCE has no subnet manager to map it")
    elif shutil.which(PROGRAM) is None:
        response.output = _describe_local_port(
            port, sys_root, f"{PROGRAM} is not installed (package infiniband-diags)"
        )
    else:
        await _discover(port, response)
    response.duration_seconds = time.monotonic() - started
    return response


async def _discover(port: agent_pb2.IbPort, response: agent_pb2.FabricScanResponse) -> None:
    command = (PROGRAM, "-C", port.hca, "-P", str(port.port))
    try:
        result = await run_bounded(command, TIMEOUT_SECONDS, MAX_OUTPUT)
    except CommandError as error:
        response.error = str(error)
        return
    if result.code != 0:
        output = (result.errors or result.output).decode("utf-8", "replace").strip()
        response.error = f"{PROGRAM} exited with code {result.code}: {output[-MAX_ERROR:]}"
        return
    response.output = result.output.decode("utf-8", "replace").rstrip()


def _describe_local_port(port: agent_pb2.IbPort, sys_root: Path, reason: str) -> str:
    """Format the port's sysfs attributes as `name value` lines."""
    lines = [f"# this node's view of {port.hca}/{port.port} only: {reason}"]
    for name in ("state", "physical_state", "rate_gbps", "link_layer", "node_guid", "port_guid", "network"):
        lines.append(f"{name} {getattr(port, name)}")
    base = sys_root / "class" / "infiniband" / port.hca / "ports" / str(port.port)
    for path in entries(base / "gids"):
        gid = read_text(path)
        if gid and gid != _UNSET_GID:
            kind = read_text(base / "gid_attrs" / "types" / path.name)
            lines.append(f"gid {path.name} {gid} {kind}".rstrip())
    return "\n".join(lines)
