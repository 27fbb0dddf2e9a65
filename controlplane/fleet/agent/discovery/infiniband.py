"""InfiniBand and RoCE discovery: ports from sysfs, and queries through pyverbs."""

from __future__ import annotations

import re
import socket
from collections.abc import Iterable, Iterator, Mapping, Sequence
from ipaddress import ip_address, ip_network
from pathlib import Path

import psutil

from akv.v1 import agent_pb2
from controlplane.base.verbs import Verbs
from controlplane.fleet.agent.discovery.sysfs import entries, read_number, read_text

ETHERNET = "Ethernet"
# These counters are in units of four bytes.
_DWORD_COUNTERS = {"port_xmit_data", "port_rcv_data"}
# A GID table has up to 1024 entries, too many to read for each sample. The kernel fills the lowest free entry
# first, so a scan stops after this many consecutive unused entries.
_MAX_GID_GAP = 32
_RATE = re.compile(r"([0-9.]+) Gb/sec")
_UNSET_GID = "0000:0000:0000:0000:0000:0000:0000:0000"


def read_ports(sys_root: Path) -> list[agent_pb2.IbPort]:
    """Read all adapter ports, sorted by adapter name and port number."""
    result = []
    for hca in entries(sys_root / "class" / "infiniband"):
        ports = [path for path in entries(hca / "ports") if path.name.isdecimal()]
        result += [_port(hca, path) for path in sorted(ports, key=lambda path: int(path.name))]
    for port in result:
        if port.link_layer == ETHERNET:
            _add_network(port, sys_root)
    return result


def port_state(sys_root: Path, hca: str, port: int) -> str:
    """Read only a port's state, which is cheap enough to poll. Return `MISSING` for a removed adapter."""
    path = sys_root / "class" / "infiniband" / hca / "ports" / str(port) / "state"
    return _state_name(read_text(path)) or "MISSING"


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
    """Choose a RoCE v2 GID index, preferring IPv4-mapped, then global, then link-local addresses.

    Returns:
        The index, or None if the port has no RoCE v2 GID.
    """
    base = sys_root / "class" / "infiniband" / hca / "ports" / str(port)
    choices = []
    for index, gid in _gids(base):
        if read_text(base / "gid_attrs" / "types" / str(index)) == "RoCE v2":
            if gid.startswith("0000:0000:0000:0000:0000:ffff:"):
                return index
            choices.append((gid.startswith("fe80:"), index))
    return min(choices)[1] if choices else None


def _gids(port: Path) -> Iterator[tuple[int, str]]:
    """Yield the used entries of a port's GID table, with their indexes."""
    index, end = 0, _MAX_GID_GAP
    while index < end:
        gid = read_text(port / "gids" / str(index))
        if gid and gid != _UNSET_GID:
            yield index, gid
            end = index + 1 + _MAX_GID_GAP
        index += 1


def _add_network(port: agent_pb2.IbPort, sys_root: Path) -> None:
    """Set a RoCE port's interface, MTU and subnet from its preferred GID, which may belong to a VLAN."""
    base = sys_root / "class" / "infiniband" / port.hca / "ports" / str(port.port)
    index = str(roce_v2_gid(sys_root, port.hca, port.port) or 0)
    port.network = read_text(base / "gid_attrs" / "ndevs" / index)
    port.mtu = read_number(sys_root / "class" / "net" / port.network / "mtu")
    port.subnet = _subnet(port.network) or ""


def _subnet(interface: str) -> str | None:
    """Return the subnet of the interface's primary address, preferring IPv4 as `roce_v2_gid` does."""
    addresses = psutil.net_if_addrs().get(interface, [])
    for entry in sorted(addresses, key=lambda entry: entry.family):
        if (
            entry.family in {socket.AF_INET, socket.AF_INET6}
            and entry.netmask
            and not entry.address.startswith("fe80:")
        ):
            prefix_length = int(ip_address(entry.netmask)).bit_count()
            return str(ip_network((entry.address, prefix_length), strict=False))
    return None


def _default_fabric(port: agent_pb2.IbPort) -> str:
    if port.link_layer != ETHERNET:
        return f"ib-{port.gid_prefix}"
    return f"roce-{port.subnet}" if port.subnet else "roce"


def assign_fabrics(
    ports: Iterable[agent_pb2.IbPort], named: Mapping[str, Sequence[str]]
) -> list[agent_pb2.FabricAttachment]:
    """Set each port's `fabric` field, and group the active ports by fabric.

    Args:
        ports: The node's ports.
        named: Adapter names by fabric, from the `fabrics` setting. Other adapters are on `ib-<subnet
            prefix>`, on `roce-<IP subnet>` or, without an IP address, on `roce`.

    Returns:
        One attachment per fabric, with the rate of its slowest port.
    """
    owner = {hca: name for name, hcas in named.items() for hca in hcas}
    by_fabric: dict[str, list[agent_pb2.IbPort]] = {}
    for port in ports:
        port.fabric = owner.get(port.hca, _default_fabric(port))
        if port.state == "ACTIVE":
            by_fabric.setdefault(port.fabric, []).append(port)
    return [
        agent_pb2.FabricAttachment(
            fabric=name,
            hcas=sorted({port.hca for port in members}),
            rate_gbps=min(port.rate_gbps for port in members),
        )
        for name, members in sorted(by_fabric.items())
    ]


def active_mtu(verbs: Verbs | None, port: agent_pb2.IbPort) -> int | None:
    """Return a port's RDMA MTU in bytes, or None if it cannot be queried."""
    if verbs is None:
        return None
    try:
        with verbs.context(name=port.hca) as context:
            return 128 << int(context.query_port(port.port).active_mtu)  # enum ibv_mtu: 1 is 256 bytes
    except (verbs.error, OSError):
        return None
