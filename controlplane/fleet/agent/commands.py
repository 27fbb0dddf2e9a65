"""Executes the leader's commands, each in its own task."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from dataclasses import asdict
from pathlib import Path
from typing import Any

from akv.v1 import agent_pb2
from akv.v1.cluster_pb2 import HostCheck
from controlplane.base.logging import get_logger
from controlplane.base.tasks import cancel_and_wait
from controlplane.fleet.agent.doctor import NodeDoctor
from controlplane.fleet.agent.engines.environment import DesiredEngine
from controlplane.fleet.agent.engines.provisioner import Provisioner
from controlplane.fleet.agent.fabric.bandwidth import FabricTestConfig, run_test
from controlplane.fleet.agent.fabric.scan import scan
from controlplane.fleet.agent.launcher import ShardLauncher
from controlplane.fleet.agent.logs import read_log
from controlplane.fleet.agent.shards.spec import SpecError
from controlplane.fleet.agent.shards.supervisor import StartRejectedError, Supervisor
from controlplane.fleet.agent.weights.cache import WeightCache

# A leader of commit f5619578 sends only the requests that Register lists.
FEATURES = ("logs", "logs-follow", "fabric-scan", "fabric-test", "remove-weights", "drain", "doctor")
AGENT_LOG = "agent"
MAX_TASKS = 64
MAX_DRAIN_SECONDS = 86_400.0

log = get_logger("commands")


class CommandDispatcher:
    """Dispatches leader messages and replies through `send`."""

    def __init__(
        self,
        supervisor: Supervisor,
        launcher: ShardLauncher,
        provisioner: Provisioner,
        weights: WeightCache,
        send: Callable[[agent_pb2.AgentMessage], object],
        *,
        agent_log: Path,
        fabric: FabricTestConfig,
        doctor: NodeDoctor,
    ) -> None:
        self._supervisor = supervisor
        self._launcher = launcher
        self._provisioner = provisioner
        self._weights = weights
        self._send = send
        self._agent_log = agent_log
        self._fabric = fabric
        self._doctor = doctor
        self._tasks: set[asyncio.Task[None]] = set()
        self._fabric_tasks: dict[asyncio.Task[None], str] = {}  # values are request IDs
        self._handlers: dict[str, Callable[[Any], Coroutine[Any, Any, None]]] = {
            "start_shard": self._start,
            "stop_shard": self._stop,
            "drain_shard": self._drain,
            "logs_request": self._logs,
            "fabric_scan_request": self._scan,
            "fabric_test_request": self._test,
            "remove_weights": self._remove,
            "doctor_request": self._check,
        }

    def handle(self, message: agent_pb2.LeaderMessage) -> None:
        """Start executing a message without blocking. Unknown message types are ignored."""
        kind = message.WhichOneof("message")
        if kind == "provision":
            self._provisioner.set_desired(
                DesiredEngine(entry.engine, entry.version, entry.variant)
                for entry in message.provision.engines
            )
        elif kind == "cancel_fabric_test":
            for task, request_id in self._fabric_tasks.items():
                if request_id == message.cancel_fabric_test.request_id:
                    task.cancel()
        elif kind in self._handlers:
            self._spawn(kind, getattr(message, kind))
        elif kind != "ack":
            log.warning("Unknown message type ignored", kind=kind or "unknown")

    def cancel_fabric_tasks(self) -> None:
        """Cancel scans and tests after a disconnect. The leader has already failed these requests."""
        for task in self._fabric_tasks:
            task.cancel()

    async def close(self) -> None:
        """Cancel all commands in progress. Shards keep running."""
        await cancel_and_wait(*self._tasks)

    def _spawn(self, kind: str, request: Any) -> None:
        if len(self._tasks) >= MAX_TASKS:
            log.warning("Command rejected: too many in progress", kind=kind, limit=MAX_TASKS)
            self._send(_busy_response(kind, request.request_id))
            return
        task = asyncio.create_task(self._handlers[kind](request), name=f"command-{kind}")
        self._tasks.add(task)
        if kind.startswith("fabric_"):
            self._fabric_tasks[task] = request.request_id
        task.add_done_callback(self._done)

    def _done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        self._fabric_tasks.pop(task, None)
        error = None if task.cancelled() else task.exception()
        if error is not None:
            log.error("Command failed", command=task.get_name(), exc_info=error)

    async def _start(self, request: agent_pb2.StartShard) -> None:
        try:
            await self._launcher.start(request)
        except (SpecError, StartRejectedError) as error:
            log.warning("Start rejected", shard=request.shard_id, reason=str(error))
            self._acknowledge(request.request_id, str(error))
        else:
            self._acknowledge(request.request_id)

    async def _stop(self, request: agent_pb2.StopShard) -> None:
        found = self._launcher.cancel(request.shard_id, request.generation)
        found = await self._supervisor.stop(request.shard_id, request.generation) or found
        self._acknowledge(request.request_id, gone=not found)

    async def _drain(self, request: agent_pb2.DrainShard) -> None:
        found = self._launcher.cancel(request.shard_id, request.generation)
        seconds = min(max(request.seconds, 0.0), MAX_DRAIN_SECONDS)
        found = await self._supervisor.drain(request.shard_id, request.generation, seconds) or found
        self._acknowledge(request.request_id, gone=not found)

    def _acknowledge(self, request_id: str, error: str = "", *, gone: bool = False) -> None:
        response = agent_pb2.CommandResponse(request_id=request_id, error=error, gone=gone)
        self._send(agent_pb2.AgentMessage(command_response=response))

    async def _logs(self, request: agent_pb2.LogsRequest) -> None:
        shards = {shard.spec.shard_id: shard.directory.log for shard in self._supervisor.shards}
        sources = {AGENT_LOG: self._agent_log, **shards}
        response = agent_pb2.LogsResponse(request_id=request.request_id, sources=sorted(sources))
        path = sources.get(request.source or AGENT_LOG)
        if path is None:
            response.error = f"this node has no log {request.source[:80]!r}"
        else:
            excerpt = await asyncio.to_thread(read_log, path, request.lines, request.cursor)
            response.lines.extend(excerpt.lines)
            response.cursor = excerpt.cursor
        self._send(agent_pb2.AgentMessage(logs_response=response))

    async def _scan(self, request: agent_pb2.FabricScanRequest) -> None:
        response = await scan(request, self._fabric.sys_root)
        self._send(agent_pb2.AgentMessage(fabric_scan_response=response))

    async def _test(self, request: agent_pb2.FabricTestRequest) -> None:
        def listening(port: int) -> None:
            message = agent_pb2.FabricTestListening(request_id=request.request_id, tcp_port=port)
            self._send(agent_pb2.AgentMessage(fabric_test_listening=message))

        response = await run_test(request, self._fabric, listening)
        self._send(agent_pb2.AgentMessage(fabric_test_response=response))

    async def _check(self, request: agent_pb2.DoctorRequest) -> None:
        checks = [HostCheck(**asdict(finding)) for finding in await self._doctor.check(request.cards)]
        response = agent_pb2.DoctorResponse(request_id=request.request_id, checks=checks)
        self._send(agent_pb2.AgentMessage(doctor_response=response))

    async def _remove(self, request: agent_pb2.RemoveWeights) -> None:
        response = await self._weights.remove(request, self._launcher.weights_in_use())
        self._send(agent_pb2.AgentMessage(remove_weights_response=response))


def _busy_response(kind: str, request_id: str) -> agent_pb2.AgentMessage:
    error = f"{MAX_TASKS} commands are in progress on this node; try again"
    response_types = {
        "logs_request": ("logs_response", agent_pb2.LogsResponse),
        "fabric_scan_request": ("fabric_scan_response", agent_pb2.FabricScanResponse),
        "fabric_test_request": ("fabric_test_response", agent_pb2.FabricTestResponse),
        "remove_weights": ("remove_weights_response", agent_pb2.RemoveWeightsResponse),
        "doctor_request": ("doctor_response", agent_pb2.DoctorResponse),
    }
    name, response_type = response_types.get(kind, ("command_response", agent_pb2.CommandResponse))
    message: Any = response_type(request_id=request_id, error=error)
    return agent_pb2.AgentMessage(**{name: message})
