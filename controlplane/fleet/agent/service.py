"""Assembles the agent's components and connects them to the leader."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable
from pathlib import Path

from akv.v1 import agent_pb2
from controlplane.base.logging import get_logger
from controlplane.base.tasks import until_first
from controlplane.fleet.agent.access_checks import AccessChecks
from controlplane.fleet.agent.commands import CommandDispatcher
from controlplane.fleet.agent.connection import HostSelector, LeaderConnection
from controlplane.fleet.agent.discovery.host import read_load
from controlplane.fleet.agent.doctor import NodeDoctor
from controlplane.fleet.agent.engines.provisioner import Provisioner
from controlplane.fleet.agent.fabric.bandwidth import FabricTestConfig
from controlplane.fleet.agent.heartbeat import LoadMeter, build_heartbeat, must_register, reported_after
from controlplane.fleet.agent.inventory import Inventory, Sampler
from controlplane.fleet.agent.launcher import ShardLauncher, WaitingStartStore
from controlplane.fleet.agent.settings import AgentConfig
from controlplane.fleet.agent.shards.cgroups import Cgroups
from controlplane.fleet.agent.shards.shard import Shard, running_shard, shard_event
from controlplane.fleet.agent.shards.spec_builder import NodeResources
from controlplane.fleet.agent.shards.supervisor import Supervisor
from controlplane.fleet.agent.state import AgentState
from controlplane.fleet.agent.tasks import in_thread
from controlplane.fleet.agent.weights.cache import WeightCache
from controlplane.security.renewal import CertificateRenewer

FIRST_SAMPLE_SECONDS = 10.0

log = get_logger("agent")


class Agent:
    """The agent of one node, which implements StreamHandler. Shards keep running when the agent stops."""

    def __init__(self, config: AgentConfig, state: AgentState) -> None:
        self._config = config
        heartbeat_seconds = config.heartbeat_ms / 1000
        self._weights = WeightCache(
            [(Path(root.path), root.shared) for root in config.weight_roots],
            Path(config.proc_root),
            self._weights_changed,
        )
        self._inventory = Inventory(config, state.next_incarnation(), self._weights, heartbeat_seconds)
        self._reported = agent_pb2.Register()
        self._ports_changed = False
        self._supervisor = Supervisor(state.shards, self._shard_changed, config.probe_config())
        self._cgroups = Cgroups(Path(config.cgroup_root) if config.cgroup_root else None)
        self._provisioner = Provisioner(
            Path(config.engines_dir),
            config.engine_recipes(),
            self._engines_changed,
            self._engines_in_use,
            has_cuda=lambda: self._inventory.has_cuda,
        )
        self._launcher = ShardLauncher(
            self._supervisor,
            self._weights,
            WaitingStartStore(state.waiting),
            self._resources,
            self._cgroups.prepare,
            self._send,
            Path(config.engines_dir),
        )
        access = AccessChecks(
            [Path(root.path) for root in config.weight_roots if not root.shared],
            Path(config.gateway_socket) if config.gateway_socket else None,
            self._cgroups if config.cgroup_root else None,
            installs_perftest=bool(config.perftest_install),
        )
        self._commands = CommandDispatcher(
            self._supervisor,
            self._launcher,
            self._provisioner,
            self._weights,
            self._send,
            agent_log=state.log,
            fabric=FabricTestConfig(config.address, Path(config.sys_root), config.perftest_install),
            doctor=NodeDoctor(Path(config.sys_root), config.card_identifier(), access),
        )
        hosts = HostSelector(config.cluster_hosts(), only_loopback=config.cluster_security != "mtls")
        self._connection = LeaderConnection(hosts, config.cluster_credentials(), self, heartbeat_seconds)
        self._sampler = Sampler(self._inventory.collectors(), self._inventory.set_problem)
        self._meter = LoadMeter()
        self.stop = asyncio.Event()

    async def run(self) -> None:
        """Run until `stop` is set.

        Raises:
            OSError: The shard directory is unusable.
        """
        facts = self._inventory.facts
        log.info(
            "Agent starting", node=facts.node_id, incarnation=facts.incarnation, version=facts.agent_version
        )
        self._cgroups.set_up()
        # Do not await the cleanup: a hung file system must not delay taking over the shards that the previous
        # agent process left running.
        in_thread(self._weights.clean)
        await self._supervisor.adopt()
        await self._launcher.resume()
        self._inventory.add_permanent_problems(self._supervisor.problems)
        try:
            await until_first(self._sampler.run(), self._provisioner.run(), self._connect(), self.stop.wait())
        finally:
            await self._commands.close()
            await self._launcher.close()
            await self._supervisor.close()

    def register(self) -> agent_pb2.Register:
        register = self._full_register()
        self._reported.CopyFrom(self._inventory.facts)
        return register

    def opened(self, ack: agent_pb2.Ack) -> None:
        """Resend each shard's state, because events may have been lost with the previous stream."""
        for shard in self._supervisor.shards:
            if not (shard.status.phase.exited and shard.exit_delivered):
                self._shard_changed(shard)
        self._launcher.resend_failures()

    def next_heartbeat(self) -> agent_pb2.AgentMessage:
        current = self._inventory.facts
        if must_register(self._reported, current):
            log.info("Node inventory changed; registering again")
            return agent_pb2.AgentMessage(register=self.register())
        load = read_load()
        load.shards.extend(self._meter.read(self._supervisor.running))
        heartbeat = build_heartbeat(self._reported, current, load, ports_changed=self._ports_changed)
        self._ports_changed = self._reported.ib_ports != current.ib_ports
        self._reported = reported_after(self._reported, current, heartbeat)
        return agent_pb2.AgentMessage(heartbeat=heartbeat)

    def handle(self, message: agent_pb2.LeaderMessage) -> None:
        self._commands.handle(message)

    def closed(self) -> None:
        self._commands.cancel_fabric_tasks()

    async def _connect(self) -> None:
        await self._sampler.wait_first_samples(FIRST_SAMPLE_SECONDS)
        files = self._config.cluster_credentials()
        renewal = [CertificateRenewer(files, self._config.cluster_hosts()).run()] if files is not None else []
        await until_first(self._connection.run(), *renewal)

    def _full_register(self) -> agent_pb2.Register:
        register = agent_pb2.Register()
        register.CopyFrom(self._inventory.facts)
        now = time.time()
        register.running_shards.extend(running_shard(shard, now) for shard in self._supervisor.running)
        register.running_shards.extend(self._launcher.running())
        return register

    def _shard_changed(self, shard: Shard) -> None:
        exited = shard.status.phase.exited
        if exited:
            self._cgroups.release(shard.spec)
        on_sent = shard.mark_exit_reported if exited else None
        self._connection.send(shard_event(shard.spec, shard.status), on_sent)

    def _send(self, message: agent_pb2.AgentMessage) -> bool:
        return self._connection.send(message)

    def _weights_changed(self) -> None:
        self._sampler.refresh("weights")

    def _engines_changed(self) -> None:
        self._inventory.set_engines(self._provisioner.versions(), self._provisioner.states)

    def _engines_in_use(self) -> Iterable[tuple[str, str]]:
        specs = [shard.spec for shard in self._supervisor.running] + self._launcher.waiting
        return [(spec.engine, spec.engine_version) for spec in specs]

    def _resources(self) -> NodeResources:
        config = self._config
        return NodeResources(
            address=config.address,
            engines=self._provisioner.installed,
            gpu_uuids=frozenset(gpu.uuid for gpu in self._inventory.facts.gpus),
            gateway_socket=config.gateway_socket or "",
        )
