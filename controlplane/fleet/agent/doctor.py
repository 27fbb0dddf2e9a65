"""The checks of `clustercli doctor --node`.

The checks run in the agent, so they see the resource limits that the node's engines inherit.
"""

from __future__ import annotations

import asyncio
import re
import resource
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from akv.v1 import agent_pb2, plan_pb2
from controlplane.base.addresses import HostPort
from controlplane.base.verbs import adapter_problems, load_pyverbs
from controlplane.fleet.agent.access_checks import AccessChecks
from controlplane.fleet.agent.discovery.infiniband import (
    ETHERNET,
    active_mtu,
    read_ports,
    roce_v2_gid,
)
from controlplane.fleet.agent.discovery.sysfs import entries, read_number
from controlplane.fleet.agent.tasks import in_thread
from controlplane.health.findings import Finding, failed, ok, skipped, warning
from controlplane.health.identify import CardIdentifier, IdentifyError
from controlplane.model.nvme import CardPath

MAX_CONNECTIONS = 16
FULL_RDMA_MTU = 4096
# The Ethernet MTU that holds 4096 bytes of payload and the RoCE v2 headers.
FULL_ROCE_MTU = 4200
_HUGEPAGE_POOL = re.compile(r"hugepages-(\d+)kB")


@dataclass(frozen=True, slots=True)
class NodeDoctor:
    sys_root: Path
    identifier: CardIdentifier
    access: AccessChecks

    async def check(self, cards: Sequence[plan_pb2.CardTarget]) -> list[Finding]:
        """Check this host, then connect to every address of every card."""
        checks = await in_thread(self._check_host)
        if not cards:
            return [*checks, skipped("cards", "the cluster has no cards")]
        limit = asyncio.Semaphore(MAX_CONNECTIONS)
        for card_checks in await asyncio.gather(*(self._check_card(card, limit) for card in cards)):
            checks += card_checks
        return checks

    def _check_host(self) -> list[Finding]:
        ports = read_ports(self.sys_root)
        memlock = check_memlock(resource.getrlimit(resource.RLIMIT_MEMLOCK)[0])
        return [
            *check_rdma(ports, self.sys_root),
            check_hugepages(self.sys_root),
            memlock,
            *self.access.run(),
        ]

    async def _check_card(self, card: plan_pb2.CardTarget, limit: asyncio.Semaphore) -> list[Finding]:
        """Check each network path to a card. A broken path is only a warning if another path works."""
        if not card.paths:
            return [
                failed(f"card {card.serial}", "the card has no address", "check the card CLI of its host")
            ]
        checks = await asyncio.gather(*(self._check_path(card, path, limit) for path in card.paths))
        if any(check.result == "ok" for check in checks):
            return [
                replace(check, result="warning") if check.result == "failed" else check for check in checks
            ]
        return checks

    async def _check_path(
        self, card: plan_pb2.CardTarget, path: plan_pb2.CardPath, limit: asyncio.Semaphore
    ) -> Finding:
        name, address = f"card {card.serial}", f"{path.transport}:{HostPort(path.traddr, int(path.trsvcid))}"
        target = CardPath(
            "rdma" if path.transport == "rdma" else "tcp",
            path.traddr,
            path.trsvcid,
            path.insecure_skip_verify,
        )
        try:
            async with limit:
                found = await self.identifier.identify(target, card.nqn)
        except IdentifyError as error:
            remedy = "check the card, the route and firewall to it, and the agent's dhchap_secret_file"
            # akv-nvme may prefix its error with the address, even several times. Strip these prefixes.
            reason = str(error).rpartition(f":{path.trsvcid}: ")[2]
            return failed(name, f"{address}: {reason}", remedy)
        if found.serial != card.serial:
            return failed(name, f"{address} is card {found.serial}", "look for a duplicate IP address")
        return ok(name, f"connected to {address} and identified it")


def check_rdma(ports: Sequence[agent_pb2.IbPort], sys_root: Path) -> list[Finding]:
    """Check each port's link and MTU, and that the adapters can be opened."""
    if not ports:
        return [skipped(name, "this node has no RDMA adapter") for name in ("rdma", "mtu")]
    verbs = load_pyverbs()
    active = [port for port in ports if port.state == "ACTIVE"]
    checks = [_check_port(port, sys_root, any_active=bool(active)) for port in ports]
    checks += [check_mtu(port, active_mtu(verbs, port)) for port in active]
    if verbs is None:
        return [*checks, skipped("verbs", "the agent cannot import pyverbs")]
    if problems := adapter_problems(verbs, (port.hca for port in ports)):
        remedy = "load ib_uverbs and give the agent access to /dev/infiniband"
        return [*checks, failed("verbs", "; ".join(problems), remedy)]
    return [*checks, ok("verbs", "every adapter can be opened")]


def _check_port(port: agent_pb2.IbPort, sys_root: Path, *, any_active: bool) -> Finding:
    name = f"rdma {port.hca}/{port.port}"
    if port.state in {"INIT", "ARMED"}:
        return failed(name, f"{port.state}: the link is up but not configured", "start a subnet manager")
    if port.state != "ACTIVE":
        report = warning if any_active else failed  # spare ports are often not cabled
        return report(name, f"{port.state} ({port.physical_state})", "check its cable and switch port")
    if port.link_layer != ETHERNET:
        return ok(name, f"ACTIVE, InfiniBand, {port.rate_gbps} Gb/s")
    if not port.subnet or roce_v2_gid(sys_root, port.hca, port.port) is None:
        return warning(
            name, "ACTIVE, but without a routable RoCE v2 GID", f"give {port.network} an IP address"
        )
    return ok(name, f"ACTIVE, RoCE v2 on {port.subnet}, {port.rate_gbps} Gb/s")


def check_mtu(port: agent_pb2.IbPort, rdma_mtu: int | None) -> Finding:
    """Check that the port carries full-size RDMA packets. `rdma_mtu` is in bytes, or None if unknown."""
    name = f"mtu {port.hca}/{port.port}"
    known = [f"RDMA MTU {rdma_mtu}"] if rdma_mtu else []
    known += [f"{port.network} has MTU {port.mtu}"] if port.mtu else []
    if not known:
        return skipped(name, "reading this port's MTU needs pyverbs")
    full = rdma_mtu >= FULL_RDMA_MTU if rdma_mtu else port.mtu >= FULL_ROCE_MTU
    if full:
        return ok(name, ", ".join(known))
    if port.link_layer == ETHERNET:
        remedy = f"set an MTU of at least {FULL_ROCE_MTU} on {port.network}, its switches and its peers"
    else:
        remedy = f"allow an MTU of {FULL_RDMA_MTU} on its switch port"
    return warning(name, ", ".join(known), remedy)


def check_hugepages(sys_root: Path) -> Finding:
    total_kib = free_kib = 0
    for pool in entries(sys_root / "kernel" / "mm" / "hugepages"):
        if match := _HUGEPAGE_POOL.fullmatch(pool.name):
            total_kib += int(match[1]) * read_number(pool / "nr_hugepages")
            free_kib += int(match[1]) * read_number(pool / "free_hugepages")
    text = f"{free_kib >> 10} MiB free of {total_kib >> 10} MiB reserved"
    if free_kib:
        return ok("hugepages", text)
    return warning("hugepages", text, "reserve 2 MiB hugepages before starting a gateway that uses them")


def check_memlock(limit_bytes: int) -> Finding:
    if limit_bytes == resource.RLIM_INFINITY:
        return ok("memlock", "unlimited")
    text = f"{limit_bytes >> 10} KiB, which limits RDMA memory registration without CAP_IPC_LOCK"
    return warning("memlock", text, "set LimitMEMLOCK=infinity for the agent and the gateway")
