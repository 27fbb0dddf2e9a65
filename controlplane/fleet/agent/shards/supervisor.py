"""Starts, drains and stops the node's shards, and adopts them after an agent restart."""

from __future__ import annotations

import asyncio
import os
import secrets
import shutil
import signal
import time
from collections.abc import Callable
from pathlib import Path

from controlplane.base.logging import get_logger
from controlplane.base.tasks import cancel_and_wait
from controlplane.fleet.agent.files import DocumentError
from controlplane.fleet.agent.process_id import send_signal
from controlplane.fleet.agent.shards.probes import ProbeConfig
from controlplane.fleet.agent.shards.shard import Shard, find_shim, kill_by_token, wait_for_exit
from controlplane.fleet.agent.shards.spec import SHARD_ID, ShardSpec
from controlplane.fleet.agent.shards.state import ShardDir, ShimState

MAX_EXITED_SHARDS = 32
QUARANTINE_PREFIX = ".unreadable-"
QUARANTINE_STOP_SECONDS = 20.0

log = get_logger("shards")


class StartRejectedError(Exception):
    """A start conflicts with another shard or cannot be recorded."""


class Supervisor:
    """Manages the shards under `root`. `on_change` is called after each change of a shard's status."""

    def __init__(
        self, root: Path, on_change: Callable[[Shard], None], probe_config: ProbeConfig | None = None
    ) -> None:
        self._root = root
        self._on_change = on_change
        self._probe_config = probe_config or ProbeConfig()
        self._shards: dict[str, Shard] = {}
        self._tasks: dict[Shard, asyncio.Task[None]] = {}
        # Makes the conflict check and the registration of a new shard atomic.
        self._start_lock = asyncio.Lock()
        self.problems: list[str] = []

    @property
    def shards(self) -> list[Shard]:
        """All shards that the supervisor tracks, including exited shards."""
        return list(self._shards.values())

    @property
    def running(self) -> list[Shard]:
        return [shard for shard in self._shards.values() if not shard.status.phase.exited]

    def find(self, shard_id: str) -> Shard | None:
        return self._shards.get(shard_id)

    async def adopt(self) -> None:
        """Take over the shards of the previous agent process.

        Raises:
            OSError: The directory of the shards is unusable.
        """
        self._root.mkdir(mode=0o700, parents=True, exist_ok=True)
        for path in sorted(self._root.iterdir()):
            if path.is_dir() and not path.is_symlink() and SHARD_ID.fullmatch(path.name):
                await self._adopt_one(ShardDir(path))
        self._prune()

    async def start(self, spec: ShardSpec) -> None:
        """Start a shard. A repeated request for the same generation only reports the shard's status again.

        Raises:
            StartRejectedError: The generation is stale, the ID, a GPU or the port is in use, or the state
                files cannot be written.
        """
        async with self._start_lock:
            old = self._shards.get(spec.shard_id)
            if old is not None and old.spec.generation >= spec.generation:
                if old.spec.generation > spec.generation:
                    raise StartRejectedError(
                        f"generation {spec.generation} is older than {old.spec.generation}"
                    )
                self._on_change(old)
                return
            self._refuse_conflicts(spec)
            token = secrets.token_hex(16)
            directory = ShardDir(self._root / spec.shard_id)
            try:
                await asyncio.to_thread(directory.create, spec, token)
            except OSError as error:
                raise StartRejectedError(f"cannot write shard state: {error}") from error
            log.info("Starting shard", shard=spec.shard_id, generation=spec.generation, command=spec.argv[0])
            self._track(Shard(directory, spec, token, self._on_change, self._probe_config), launch=True)
        self._prune()

    async def stop(self, shard_id: str, generation: int = 0) -> bool:
        """Begin stopping a shard. Return False if that generation (0 = any) is not running."""
        shard = await self._find_running(shard_id, generation)
        if shard is not None:
            await shard.stop()
        return shard is not None

    async def drain(self, shard_id: str, generation: int, seconds: float) -> bool:
        """Begin draining a shard. Return False if that generation (0 = any) is not running."""
        shard = await self._find_running(shard_id, generation)
        if shard is not None:
            await shard.drain(seconds)
        return shard is not None

    async def close(self) -> None:
        """Stop supervising. The shards keep running."""
        await cancel_and_wait(*self._tasks.values())

    async def _find_running(self, shard_id: str, generation: int) -> Shard | None:
        async with self._start_lock:  # wait for any start in progress
            shard = self._shards.get(shard_id)
        if shard is None or (generation and shard.spec.generation != generation):
            return None
        if shard.status.phase.exited:
            self._on_change(shard)  # resend the exit event, which the leader must have missed
            return None
        return shard

    def _refuse_conflicts(self, spec: ShardSpec) -> None:
        for shard in self.running:
            if shard.spec.shard_id == spec.shard_id:
                self._on_change(shard)  # report the running generation, which the leader must have missed
                raise StartRejectedError(
                    f"generation {shard.spec.generation} is still running: stop it first"
                )
            shared = set(shard.spec.gpu_uuids) & set(spec.gpu_uuids)
            if shared:
                raise StartRejectedError(f"GPU {min(shared)} is used by shard {shard.spec.shard_id}")
            if spec.port and shard.spec.port == spec.port and shard.spec.address == spec.address:
                raise StartRejectedError(f"port {spec.port} is used by shard {shard.spec.shard_id}")

    async def _adopt_one(self, directory: ShardDir) -> None:
        try:
            spec, token = _read_spec(directory)
        except DocumentError as error:
            if directory.never_launched():
                shutil.rmtree(directory.path, ignore_errors=True)
            else:
                await self._quarantine(directory, str(error))
            return
        shard = Shard(directory, spec, token, self._on_change, self._probe_config)
        shard.restore()
        if shard.has_exited:
            self._shards[spec.shard_id] = shard  # kept for its logs and its exit event
            return
        self._track(shard, launch=False)
        log.info("Shard adopted", shard=spec.shard_id, phase=shard.status.phase.value)

    async def _quarantine(self, directory: ShardDir, reason: str) -> None:
        """Kill a shard whose spec is corrupt, and rename its directory.

        Without a spec, the agent cannot report the shard, so the leader would never stop it to free its GPUs.
        """
        log.error("Shard spec is corrupt; stopping the shard", directory=str(directory.path), error=reason)
        self.problems.append(f"a shard was stopped because its spec is corrupt: {reason}")
        state = _state_or_none(directory)
        shim = find_shim(directory, state)
        if shim is not None:
            send_signal(shim, signal.SIGTERM)
            try:
                await asyncio.wait_for(wait_for_exit(shim), QUARANTINE_STOP_SECONDS)
            except TimeoutError:
                send_signal(shim, signal.SIGKILL)
        if state is not None:
            kill_by_token(state.token)
        quarantined = directory.path.with_name(f"{QUARANTINE_PREFIX}{time.time_ns()}-{directory.path.name}")
        os.rename(directory.path, quarantined)

    def _track(self, shard: Shard, *, launch: bool) -> None:
        self._shards[shard.spec.shard_id] = shard
        task = asyncio.create_task(shard.run(launch=launch), name=f"shard-{shard.spec.shard_id}")
        self._tasks[shard] = task
        task.add_done_callback(lambda done: self._done(shard, done))

    def _done(self, shard: Shard, task: asyncio.Task[None]) -> None:
        del self._tasks[shard]
        error = None if task.cancelled() else task.exception()
        if error is not None:
            log.error("Shard supervision failed", shard=shard.spec.shard_id, exc_info=error)

    def _prune(self) -> None:
        """Delete the oldest exited shards whose exit has been reported."""
        exited = [shard for shard in self.shards if shard.status.phase.exited and shard.intent.exit_reported]
        exited.sort(key=lambda shard: shard.state.started if shard.state is not None else 0.0)
        for shard in exited[: max(0, len(exited) - MAX_EXITED_SHARDS)]:
            del self._shards[shard.spec.shard_id]
            shutil.rmtree(shard.directory.path, ignore_errors=True)


def _read_spec(directory: ShardDir) -> tuple[ShardSpec, str]:
    spec, token = directory.spec()
    if spec.shard_id != directory.path.name:
        raise DocumentError(f"{directory.path} holds the record of shard {spec.shard_id}")
    return spec, token


def _state_or_none(directory: ShardDir) -> ShimState | None:
    try:
        return directory.state()
    except DocumentError:
        return None
