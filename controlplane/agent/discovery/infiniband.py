"""InfiniBand and RoCE discovery: ports from sysfs, subnet managers from sminfo, and a verbs access check."""

from __future__ import annotations

import importlib
import re
import shutil
import subprocess
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from akv.v1 import agent_pb2

from controlplane.agent.discovery.sysfs import entries, read_number, read_text

ETHERNET = "Ethernet"
# These counters are in units of four bytes.
_DWORD_COUNTERS = {"port_xmit_data", "port_rcv_data"}
_RATE = re.compile(r"([0-9.]+) Gb/sec")
_UNSET_GID = "0000:0000:0000:0000:0000:0000:0000:0000"

SMINFO_SECONDS = 3.0
_SMINFO_LINE = re.compile(
    r"sm lid (?P<lid>\d+) sm guid 0x(?P<guid>[0-9a-f]+), activity count \d+ "
    r"priority (?P<priority>\d+) state \d+ (?:SMINFO_)?(?P<state>\w+)"
)


def read_ports(sys_root: Path) -> list[agent_pb2.IbPort]:
    """Read all adapter ports, sorted by adapter name and port number."""
    result = []
    for hca in entries(sys_root / "class" / "infiniband"):
        ports = [path for path in entries(hca / "ports") if path.name.isdecimal()]
        result += [_port(hca, path) for path in sorted(ports, key=lambda path: int(path.name))]
    return result


def _port(hca: Path, port: Path) -> agent_pb2.IbPort:
    link_layer = read_text(port / "link_layer")
    gid = read_text(port / "gids" / "0")
    rate = _RATE.match(read_text(port / "rate"))
    return agent_pb2.IbPort(
        hca=hca.name,
        port=int(port.name),
        state=_state_name(read_text(port / "state")),
        physical_state=_state_name(read_text(port / "phys_state")),
        rate_gbps=round(float(rate[1])) if rate else 0,
        link_layer=link_layer,
        counters=_counters(port),
        node_guid=_hex(read_text(hca / "node_guid")),
        port_guid=_hex(gid[20:]) if gid != _UNSET_GID else "",
        gid_prefix=_hex(gid[:19]) if gid != _UNSET_GID else "",
        sm_lid=read_number(port / "sm_lid"),
        network=read_text(port / "gid_attrs" / "ndevs" / "0") if link_layer == ETHERNET else "",
    )


def _state_name(text: str) -> str:
    """Extract `ACTIVE` from `4: ACTIVE`."""
    return text.rpartition(":")[2].strip()


def _hex(text: str) -> str:
    return text.replace(":", "").lower()


def _counters(port: Path) -> dict[str, int]:
    counters: dict[str, int] = {}
    for directory in ("hw_counters", "counters"):
        for path in entries(port / directory):
            value = read_number(path, -1)
            if value >= 0:
                counters[path.name] = (value * 4 if path.name in _DWORD_COUNTERS else value) % 2**64
    return counters


def roce_v2_gid(sys_root: Path, hca: str, port: int) -> int | None:
    """Choose a RoCE v2 GID index, preferring IPv4-mapped, then global, then link-local addresses."""
    base = sys_root / "class" / "infiniband" / hca / "ports" / str(port)
    choices = []
    for path in entries(base / "gid_attrs" / "types"):
        gid = read_text(base / "gids" / path.name)
        if read_text(path) == "RoCE v2" and gid and gid != _UNSET_GID:
            link_local = gid.startswith("fe80:")
            mapped = gid.startswith("0000:0000:0000:0000:0000:ffff:")
            choices.append((not mapped, link_local, int(path.name)))
    return min(choices)[2] if choices else None


def fabrics_of(
    ports: Iterable[agent_pb2.IbPort], named: Mapping[str, Sequence[str]]
) -> list[agent_pb2.FabricAttachment]:
    """Group active ports into fabrics.

    Args:
        ports: The node's ports.
        named: Adapter names by fabric, from the `fabrics` setting. Other adapters are grouped as `ib-<subnet
            prefix>` or `roce`.

    Returns:
        One attachment per fabric, with the rate of its slowest port.
    """
    owner = {hca: name for name, hcas in named.items() for hca in hcas}
    by_fabric: dict[str, list[agent_pb2.IbPort]] = {}
    for port in ports:
        if port.state == "ACTIVE":
            default_name = "roce" if port.link_layer == ETHERNET else f"ib-{port.gid_prefix}"
            by_fabric.setdefault(owner.get(port.hca, default_name), []).append(port)
    return [
        agent_pb2.FabricAttachment(
            fabric=name,
            hcas=sorted({port.hca for port in members}),
            rate_gbps=min(port.rate_gbps for port in members),
        )
        for name, members in sorted(by_fabric.items())
    ]


def add_subnet_manager(port: agent_pb2.IbPort) -> None:
    """Fill in the `sm_*` fields of an active InfiniBand port. Blocks while sminfo runs."""
    if port.link_layer == ETHERNET or port.state != "ACTIVE":
        return
    program = shutil.which("sminfo")
    if program is None:
        port.sm_error = "sminfo is not installed; install infiniband-diags"
        return
    try:
        result = subprocess.run(
            [program, "-C", port.hca, "-P", str(port.port)],
            capture_output=True,
            text=True,
            errors="replace",
            timeout=SMINFO_SECONDS,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        port.sm_error = f"sminfo: {error}"
        return
    parse_sminfo(port, result.stdout, result.stderr)


def parse_sminfo(port: agent_pb2.IbPort, output: str, errors: str = "") -> None:
    """Fill in the port's `sm_*` fields from sminfo's output, or set `sm_error`."""
    match = _SMINFO_LINE.search(output)
    if match is None:
        port.sm_error = f"sminfo: {(errors or output).strip()[:200] or 'no output'}"
        return
    port.sm_lid = int(match["lid"])
    port.sm_guid = match["guid"].rjust(16, "0")
    port.sm_priority = int(match["priority"])
    port.sm_state = match["state"].lower()


@dataclass(frozen=True, slots=True)
class Verbs:
    """The pyverbs Context class and base exception."""

    context: Any
    error: type[Exception]


def load_pyverbs() -> Verbs | None:
    """Import the optional pyverbs package, or return None."""
    try:
        device = importlib.import_module("pyverbs.device")
        errors = importlib.import_module("pyverbs.pyverbs_error")
    except ImportError:
        return None
    return Verbs(device.Context, errors.PyverbsError)


def adapter_problems(verbs: Verbs | None, hcas: Iterable[str]) -> list[str]:
    """Report adapters that cannot be opened, for example in a container without their device nodes."""
    if verbs is None:
        return []
    problems = []
    for hca in sorted(set(hcas)):
        try:
            with verbs.context(name=hca) as context:
                context.query_device()
        except (verbs.error, OSError) as error:
            problems.append(f"adapter {hca} can't be opened: {error}")
    return problems
