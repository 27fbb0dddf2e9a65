"""Handles StartShard: downloads the weights if needed, then passes the shard to the supervisor.

A start that is waiting for a download is saved as `<state_dir>/waiting/<shard id>.json` and resumes after an
agent restart.
"""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from akv.v1 import agent_pb2
from controlplane.base.logging import get_logger
from controlplane.base.tasks import cancel_and_wait
from controlplane.fleet.agent.files import DocumentError, read_document, write_document
from controlplane.fleet.agent.shards.shard import shard_event
from controlplane.fleet.agent.shards.spec import SHARD_ID, ShardSpec, SpecError, validate_spec
from controlplane.fleet.agent.shards.spec_builder import NodeResources, build_spec
from controlplane.fleet.agent.shards.state import Phase, Status
from controlplane.fleet.agent.shards.supervisor import StartRejectedError, Supervisor
from controlplane.fleet.agent.tasks import in_thread
from controlplane.fleet.agent.weights.cache import WeightCache
from controlplane.fleet.agent.weights.fetch import FetchError, Source
from controlplane.fleet.attach import publish_client

_SUFFIX = ".json"

PROGRESS_SECONDS = 2.0
_PATH = re.compile(r"/[^\s,;:='\"]*")

log = get_logger("starts")


@dataclass(frozen=True, slots=True)
class WaitingStart:
    """A start request that waits for weights from the URL `source`. `requested_at` is Unix time."""

    spec: ShardSpec
    source: str
    requested_at: float


class WaitingStartStore:
    """Stores one file per waiting start."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def put(self, start: WaitingStart) -> None:
        """Create or replace the shard's record.

        Raises:
            OSError: The write failed.
        """
        self._path.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_document(self._file(start.spec.shard_id), start)

    def remove(self, shard_id: str) -> None:
        with suppress(OSError):
            self._file(shard_id).unlink()

    def read(self) -> list[WaitingStart]:
        """Load all records. Corrupt records are logged and deleted."""
        records = []
        for path in sorted(self._path.glob(f"*{_SUFFIX}")) if self._path.is_dir() else []:
            try:
                records.append(_read_waiting_start(path))
            except (DocumentError, SpecError) as error:
                log.warning("Discarding corrupt record of a waiting start", path=str(path), error=str(error))
                path.unlink(missing_ok=True)
        return records

    def _file(self, shard_id: str) -> Path:
        assert SHARD_ID.fullmatch(shard_id), shard_id
        return self._path / f"{shard_id}{_SUFFIX}"


def _read_waiting_start(path: Path) -> WaitingStart:
    start = read_document(path, WaitingStart)
    if start is None or start.spec.shard_id != path.stem:
        raise DocumentError(f"{path} is missing or belongs to another shard")
    validate_spec(start.spec)
    return start


@dataclass(frozen=True, slots=True)
class _Download:
    start: WaitingStart
    task: asyncio.Task[None]

    @property
    def spec(self) -> ShardSpec:
        return self.start.spec


class ShardLauncher:
    """Turns start requests into running shards.

    Args:
        supervisor: Runs the shards.
        weights: Locates and downloads weights.
        records: Persists start requests while their weights download.
        resources: Returns the node's current engines and GPUs.
        prepare: Creates a shard's cgroup.
        send: Sends a message to the leader. Returns False if disconnected.
        engines_dir: The directory into which akv's client is copied for the engines to import.
    """

    def __init__(
        self,
        supervisor: Supervisor,
        weights: WeightCache,
        records: WaitingStartStore,
        resources: Callable[[], NodeResources],
        prepare: Callable[[ShardSpec], ShardSpec],
        send: Callable[[agent_pb2.AgentMessage], bool],
        engines_dir: Path,
    ) -> None:
        self._supervisor = supervisor
        self._weights = weights
        self._records = records
        self._resources = resources
        self._prepare = prepare
        self._send = send
        self._engines_dir = engines_dir
        self._waiting: dict[str, _Download] = {}
        self._launching: set[str] = set()
        self._unsent_failures: dict[str, agent_pb2.AgentMessage] = {}

    @property
    def waiting(self) -> list[ShardSpec]:
        return [waiting.spec for waiting in self._waiting.values()]

    def running(self) -> list[agent_pb2.RunningShard]:
        """Describe the shards that are waiting for their weights, for a Register message."""
        now = time.time()
        return [
            agent_pb2.RunningShard(
                shard_id=waiting.spec.shard_id,
                replica_id=waiting.spec.replica_id,
                model=waiting.spec.model,
                profile=waiting.spec.profile,
                generation=waiting.spec.generation,
                state=agent_pb2.SHARD_STATE_STARTING,
                port=waiting.spec.port,
                gpu_uuids=waiting.spec.gpu_uuids,
                age_seconds=max(0.0, now - waiting.start.requested_at),
            )
            for waiting in self._waiting.values()
        ]

    def weights_in_use(self) -> list[str]:
        """Return the weights of running and waiting shards, and every path in their arguments."""
        specs = [shard.spec for shard in self._supervisor.running] + self.waiting
        weights = [spec.weights for spec in specs if spec.weights]
        return weights + [path for spec in specs for argument in spec.argv[1:] for path in paths_in(argument)]

    async def resume(self) -> None:
        """Resume the starts that the previous agent process left waiting."""
        for start in await asyncio.to_thread(self._records.read):
            spec = start.spec
            known = self._supervisor.find(spec.shard_id)
            if known is not None and known.spec.generation >= spec.generation:
                # The previous agent launched the shard, but exited before it removed the record.
                self._records.remove(spec.shard_id)
                continue
            log.info("Resuming shard start", shard=spec.shard_id, generation=spec.generation)
            self._spawn(start, self._resume_one(start))

    async def start(self, request: agent_pb2.StartShard) -> None:
        """Start a shard now or, if its weights must be downloaded first, in the background.

        Raises:
            SpecError: The request is invalid for this node.
            StartRejectedError: The shard conflicts with another shard, or its files cannot be written.
        """
        waiting = self._waiting.get(request.shard_id)
        if waiting is not None:
            if request.generation <= waiting.spec.generation:
                return
            self.cancel(request.shard_id, waiting.spec.generation)
        path, source = await in_thread(lambda: self._weights.locate(request.weights))
        client = await self._publish_client() if request.gateway else None
        known = self._supervisor.find(request.shard_id)
        if known is not None and known.spec.generation == request.generation:
            await self._supervisor.start(known.spec)  # duplicate request: keep the port already chosen
            return
        spec = self._prepare(build_spec(request, self._resources(), path, client))
        if source is None:
            await self._supervisor.start(spec)
            return
        start = WaitingStart(spec, request.weights, time.time())
        try:
            await asyncio.to_thread(self._records.put, start)
        except OSError as error:
            raise StartRejectedError(f"cannot write shard state: {error}") from error
        self._spawn(start, self._fetch_and_start(spec, source))

    def cancel(self, shard_id: str, generation: int) -> bool:
        """Cancel a start that is waiting for its weights. A `generation` of 0 matches any start of the shard.

        Returns:
            False if no such start is waiting, or if the shard was already passed to the supervisor.
        """
        waiting = self._waiting.get(shard_id)
        if waiting is None or (generation and generation != waiting.spec.generation):
            return False
        if shard_id in self._launching:
            return False
        del self._waiting[shard_id]
        waiting.task.cancel()
        self._records.remove(shard_id)
        self._send(shard_event(waiting.spec, Status(Phase.STOPPED)))
        return True

    def resend_failures(self) -> None:
        self._unsent_failures = {
            shard: event for shard, event in self._unsent_failures.items() if not self._send(event)
        }

    async def close(self) -> None:
        """Cancel downloads, keeping their records for `resume`."""
        tasks = [waiting.task for waiting in self._waiting.values()]
        await cancel_and_wait(*tasks)

    async def _publish_client(self) -> Path:
        try:
            return await in_thread(lambda: publish_client(self._engines_dir))
        except OSError as error:
            raise StartRejectedError(
                f"cannot write akv's client for the engine: {error}; make engines_dir writable, or free space"
            ) from error

    def _spawn(self, start: WaitingStart, work: Coroutine[Any, Any, None]) -> None:
        spec = start.spec
        task = asyncio.create_task(work, name=f"fetch-{spec.shard_id}")
        self._waiting[spec.shard_id] = _Download(start, task)
        task.add_done_callback(lambda done: self._done(spec, done))

    async def _resume_one(self, start: WaitingStart) -> None:
        spec = start.spec
        try:
            _, source = await in_thread(lambda: self._weights.locate(start.source))
            spec = self._prepare(spec)
        except SpecError as error:
            self._fail(spec, str(error))
            return
        await self._fetch_and_start(spec, source)

    async def _fetch_and_start(self, spec: ShardSpec, source: Source | None) -> None:
        """Download `source`, unless it is None, and start the shard."""
        reported_at = 0.0

        def progress(done: int, total: int) -> None:
            nonlocal reported_at
            now = time.monotonic()
            if source is not None and (now - reported_at >= PROGRESS_SECONDS or done == total):
                reported_at = now
                self._send(_progress(spec, source, done, total))

        try:
            if source is not None:
                await self._weights.fetch(source, progress)
            self._launching.add(spec.shard_id)
            await self._supervisor.start(spec)
        except (FetchError, SpecError, StartRejectedError) as error:
            self._fail(spec, str(error))
        else:
            self._records.remove(spec.shard_id)
        finally:
            self._launching.discard(spec.shard_id)

    def _fail(self, spec: ShardSpec, reason: str) -> None:
        log.warning("Start failed", shard=spec.shard_id, reason=reason)
        self._records.remove(spec.shard_id)
        event = shard_event(spec, Status(Phase.FAILED, reason))
        if not self._send(event):
            self._unsent_failures[spec.shard_id] = event

    def _done(self, spec: ShardSpec, task: asyncio.Task[None]) -> None:
        waiting = self._waiting.get(spec.shard_id)
        if waiting is not None and waiting.task is task:
            del self._waiting[spec.shard_id]
        error = None if task.cancelled() else task.exception()
        if error is not None:
            log.error("Start failed", shard=spec.shard_id, exc_info=error)


def paths_in(argument: str) -> set[str]:
    """Return the absolute paths that an argument may refer to: `--x=/a,b` gives `/a` and `/a,b`."""
    slash = argument.find("/")
    return {argument[slash:], *_PATH.findall(argument)} if slash >= 0 else set()


def _progress(spec: ShardSpec, source: Source, done: int, total: int) -> agent_pb2.AgentMessage:
    return agent_pb2.AgentMessage(
        shard_progress=agent_pb2.ShardProgress(
            shard_id=spec.shard_id,
            replica_id=spec.replica_id,
            generation=spec.generation,
            source=source.url,
            bytes_done=done,
            bytes_total=total,
        )
    )
