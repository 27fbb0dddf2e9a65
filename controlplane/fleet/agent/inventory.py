"""Samples the node's hardware and keeps the current inventory.

Each collector runs in its own daemon thread, so a hung driver or network file system cannot block other
collectors, heartbeats or shutdown.
"""

from __future__ import annotations

import asyncio
import platform
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from akv.v1 import agent_pb2
from controlplane.base.logging import get_logger
from controlplane.base.tasks import cancel_and_wait, wait_for_event
from controlplane.base.threads import ReservedThreadPool
from controlplane.base.verbs import adapter_problems, load_pyverbs
from controlplane.base.version import package_version
from controlplane.fleet.agent.commands import FEATURES
from controlplane.fleet.agent.discovery.gpus import GpuReader, read_imex
from controlplane.fleet.agent.discovery.host import memory_total, operating_system, read_cpu, read_storage
from controlplane.fleet.agent.discovery.infiniband import (
    assign_fabrics,
    read_ports,
)
from controlplane.fleet.agent.discovery.subnet_managers import query_subnet_managers
from controlplane.fleet.agent.process_id import boot_id
from controlplane.fleet.agent.settings import AgentConfig
from controlplane.fleet.agent.tasks import in_thread
from controlplane.fleet.agent.weights.cache import WeightCache
from controlplane.fleet.agent.weights.roots import read_weights
from controlplane.gateway.server_paths import connection_error

STUCK_SECONDS = 30.0

SUBNET_SECONDS, SLOW_SECONDS, STORAGE_SECONDS = 60.0, 60.0, 15.0

log = get_logger("discovery")


@dataclass(slots=True)
class Collector:
    """A periodic sample: `read` runs in a thread, then `apply` runs on the event loop."""

    name: str
    read: Callable[[], Any]
    apply: Callable[[Any], None]
    interval_seconds: float
    wake: asyncio.Event = field(default_factory=asyncio.Event)
    sampled: asyncio.Event = field(default_factory=asyncio.Event)


class Sampler:
    """Runs collectors. After each sample, `set_problem` gets the collector's name and its error or None."""

    def __init__(
        self, collectors: Sequence[Collector], set_problem: Callable[[str, str | None], None]
    ) -> None:
        self._collectors = {collector.name: collector for collector in collectors}
        self._set_problem = set_problem

    async def run(self) -> None:
        async with asyncio.TaskGroup() as group:
            for collector in self._collectors.values():
                group.create_task(self._run_collector(collector), name=f"sample-{collector.name}")

    async def wait_first_samples(self, seconds: float) -> None:
        """Wait up to `seconds` for every collector to finish its first sample."""
        waits = [asyncio.create_task(collector.sampled.wait()) for collector in self._collectors.values()]
        await asyncio.wait(waits, timeout=seconds)
        await cancel_and_wait(*waits)

    def refresh(self, name: str) -> None:
        """Run a collector now, ahead of its interval."""
        self._collectors[name].wake.set()

    async def _run_collector(self, collector: Collector) -> None:
        while True:
            collector.wake.clear()
            await self._read(collector)
            collector.sampled.set()
            await wait_for_event(collector.wake, collector.interval_seconds)

    async def _read(self, collector: Collector) -> None:
        future = in_thread(collector.read)
        await asyncio.wait({future}, timeout=STUCK_SECONDS)
        if not future.done():
            log.warning("Collector is not responding", collector=collector.name, seconds=STUCK_SECONDS)
            self._set_problem(collector.name, f"{collector.name}: no response for {STUCK_SECONDS:g} s")
        try:
            value = await future
        except (OSError, ValueError) as error:
            self._set_problem(collector.name, f"{collector.name} can't be read: {error}")
            return
        self._set_problem(collector.name, None)
        collector.apply(value)


class Inventory:
    """Holds the node's current state in `facts`, a Register message that collectors update."""

    def __init__(
        self, config: AgentConfig, incarnation: int, weights: WeightCache, heartbeat_seconds: float
    ) -> None:
        self._config = config
        self._weights = weights
        self._heartbeat_seconds = heartbeat_seconds
        self._sys, self._proc = Path(config.sys_root), Path(config.proc_root)
        self._managers: dict[tuple[str, int], agent_pb2.IbPort] = {}
        self._collector_problems: dict[str, str | None] = {}
        self._permanent_problems: list[str] = []
        self._gpus = GpuReader(self._sys, self._proc)
        self.facts = agent_pb2.Register(
            node_id=config.node_id,
            incarnation=incarnation,
            agent_version=package_version(),
            features=FEATURES,
            hostname=platform.node(),
            boot_id=boot_id(),
            operating_system=operating_system(),
            kernel=platform.release(),
            address=config.address,
            installable_engines=sorted(config.engine_recipes()),
            gateway=agent_pb2.NodeGateway() if config.gateway_socket else None,
        )

    @property
    def has_cuda(self) -> bool:
        return any(gpu.driver_version for gpu in self.facts.gpus)

    def collectors(self) -> list[Collector]:
        config, verbs = self._config, load_pyverbs()
        paths = [Path(config.state_dir), Path(config.engines_dir)]
        paths += [Path(root.path) for root in config.weight_roots]
        collectors = [
            Collector("gpus", self._gpus.read, self._set_gpus, self._heartbeat_seconds),
            Collector("adapters", lambda: read_ports(self._sys), self._set_ports, self._heartbeat_seconds),
            Collector(
                "subnet managers", self._read_subnet_managers, self._set_subnet_managers, SUBNET_SECONDS
            ),
            Collector(
                "verbs", lambda: adapter_problems(verbs, self._hcas()), self._set_verbs_problems, SLOW_SECONDS
            ),
            Collector(
                "processors", lambda: read_cpu(self._sys, self._proc), self.facts.cpu.CopyFrom, SLOW_SECONDS
            ),
            Collector("memory", lambda: memory_total(self._proc), self._set_memory, STORAGE_SECONDS),
            Collector("disks", lambda: read_storage(paths, self._proc), self._set_storage, STORAGE_SECONDS),
            Collector(
                "weights", lambda: read_weights(self._weights.roots()), self._set_weights, SLOW_SECONDS
            ),
            Collector("imex", lambda: read_imex(self._proc), self.facts.imex.CopyFrom, SLOW_SECONDS),
        ]
        if config.gateway_socket:
            read = partial(_read_gateway, Path(config.gateway_socket))
            collectors.append(
                Collector("gateway", read, self.facts.gateway.CopyFrom, self._heartbeat_seconds)
            )
        return collectors

    def set_problem(self, collector: str, text: str | None) -> None:
        """Set a collector's problem, or clear it with None."""
        self._collector_problems[collector] = text
        self._publish_problems()

    def add_permanent_problems(self, texts: Iterable[str]) -> None:
        """Add problems that are reported until the agent restarts."""
        self._permanent_problems += texts
        self._publish_problems()

    def set_engines(self, versions: dict[str, str], states: Iterable[agent_pb2.EngineInstall]) -> None:
        self.facts.engines.CopyFrom(agent_pb2.EnginesReport(versions=versions))
        self.facts.provision.CopyFrom(agent_pb2.ProvisionReport(engines=states))

    def _publish_problems(self) -> None:
        texts = [*self._permanent_problems, *(text for text in self._collector_problems.values() if text)]
        del self.facts.problems[:]
        self.facts.problems.extend(agent_pb2.Problem(text=text) for text in dict.fromkeys(texts))

    def _hcas(self) -> list[str]:
        return [port.hca for port in self.facts.ib_ports.ports]

    def _set_gpus(self, gpus: list[agent_pb2.Gpu]) -> None:
        del self.facts.gpus[:]
        self.facts.gpus.extend(gpus)

    def _set_ports(self, ports: list[agent_pb2.IbPort]) -> None:
        for port in ports:
            known = self._managers.get((port.hca, port.port))
            if known is not None and port.state == "ACTIVE":
                port.MergeFrom(known)
        fabrics = assign_fabrics(ports, self._config.fabrics)
        self.facts.ib_ports.CopyFrom(agent_pb2.IbPortsReport(ports=ports))
        self.facts.fabrics.CopyFrom(agent_pb2.FabricsReport(fabrics=fabrics))

    def _read_subnet_managers(self) -> dict[tuple[str, int], agent_pb2.IbPort]:
        # Query the ports in parallel. If the subnet manager is dead, every query times out, and sequential
        # timeouts could add up to more than STUCK_SECONDS.
        ports = read_ports(self._sys)
        with ReservedThreadPool(len(ports) or 1) as pool:
            found = pool.map(query_subnet_managers, ports)
            return dict(zip(((port.hca, port.port) for port in ports), found, strict=True))

    def _set_subnet_managers(self, managers: dict[tuple[str, int], agent_pb2.IbPort]) -> None:
        self._managers = managers

    def _set_verbs_problems(self, problems: list[str]) -> None:
        self.set_problem("verbs", "; ".join(problems) or None)

    def _set_memory(self, total: int) -> None:
        self.facts.memory_total_bytes = total

    def _set_storage(self, entries: list[agent_pb2.Storage]) -> None:
        self.facts.storage.CopyFrom(agent_pb2.StorageReport(file_systems=entries))

    def _set_weights(self, entries: list[agent_pb2.Weights]) -> None:
        self.facts.weights.CopyFrom(agent_pb2.WeightsReport(weights=entries))


def _read_gateway(socket: Path) -> agent_pb2.NodeGateway:
    """Test the connection to the gateway. Engines run as the agent's user, so they get the same result."""
    error = connection_error(socket)
    if error is None:
        return agent_pb2.NodeGateway()
    denied = isinstance(error, PermissionError)
    fix = "set the gateway's client_socket_group to inference" if denied else "start the gateway"
    return agent_pb2.NodeGateway(
        error=f"nothing is cached: cannot connect to {socket} ({error.strerror or error}); {fix}"
    )
