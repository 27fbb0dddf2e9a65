"""Supervises one shard until it exits. The shard's engine runs under a helper process (see `shim`)."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import replace
from typing import Any

from akv.v1 import agent_pb2
from controlplane.base.logging import get_logger
from controlplane.base.tasks import cancel_and_wait
from controlplane.fleet.agent.files import DocumentError
from controlplane.fleet.agent.ports import count_connections
from controlplane.fleet.agent.process_id import (
    ProcessId,
    find_by_environment,
    identify,
    pidfd_open,
    send_signal,
)
from controlplane.fleet.agent.shards.probes import ProbeConfig, drain_by_http, wait_ready, wait_unresponsive
from controlplane.fleet.agent.shards.spec import ShardSpec
from controlplane.fleet.agent.shards.state import (
    DIRECTORY_VARIABLE,
    SHIM_ERRORS,
    TOKEN_VARIABLE,
    DesiredState,
    Intent,
    Phase,
    ShardDir,
    ShimState,
    Status,
    derive_status,
)
from controlplane.fleet.attach import refusal

RECORD_POLL = 0.05
DRAIN_POLL = 0.5
IDLE_POLLS = 2
# The agent kills a shim that is still running this many seconds after the engine's grace period has expired.
SHIM_MARGIN = 15.0
# Upper bound on the time needed to detect that the stream to the leader is dead.
DEAD_STREAM_SECONDS = 60.0

SHIM_MODULE = "controlplane.fleet.agent.shards.shim"
# Python builds for old glibc, such as conda's, do not support posix_spawn's `setsid` option, so shims start
# through this program. It execs the shim without forking, so posix_spawn returns the shim's PID.
_SETSID = "/usr/bin/setsid"

_STATES = {
    Phase.STARTING: agent_pb2.SHARD_STATE_STARTING,
    Phase.RUNNING: agent_pb2.SHARD_STATE_RUNNING,
    Phase.DRAINING: agent_pb2.SHARD_STATE_DRAINING,
    Phase.STOPPED: agent_pb2.SHARD_STATE_STOPPED,
    Phase.FAILED: agent_pb2.SHARD_STATE_FAILED,
}

log = get_logger("shards")


class Shard:
    """One run of a shard, numbered by `spec.generation`.

    `token` is the value of `TOKEN_VARIABLE` that marks this run's processes. `on_change` is called after each
    change of `status`.
    """

    def __init__(
        self,
        directory: ShardDir,
        spec: ShardSpec,
        token: str,
        on_change: Callable[[Shard], None],
        probe_config: ProbeConfig,
    ) -> None:
        self.directory = directory
        self.spec = spec
        self.intent: Intent = directory.intent()
        self.status = Status(Phase.STARTING)
        self.state: ShimState | None = None
        self._token = token
        self._on_change = on_change
        self._probe_config = probe_config
        self._shim: ProcessId | None = None
        self._launch_error: str | None = None
        self._exit_reported_at = float("-inf")
        self._intent_lock = threading.Lock()
        self._tasks: dict[str, asyncio.Task[None]] = {}

    @property
    def engine(self) -> ProcessId | None:
        return self.state.engine if self.state is not None else None

    @property
    def has_exited(self) -> bool:
        """True once the shim has recorded the engine's exit."""
        return self.state is not None and self.state.exit is not None

    def restore(self) -> None:
        """Load the status of a shard that a previous agent process started. Call this before `run`."""
        self._read_state()
        self._shim = None if self.has_exited else find_shim(self.directory, self.state)
        self.status = self._derive_status(shim_alive=self._shim is not None)

    async def run(self, *, launch: bool) -> None:
        """Supervise the shard until it exits. Cancelling this coroutine leaves the shard running.

        `launch` is False for a shard that a previous agent process has already started.
        """
        try:
            if launch:
                self._shim = await self._launch()
            if self._shim is not None:
                await self._supervise(self._shim)
        finally:
            await self._cancel_tasks()
        self._finish()

    async def stop(self) -> None:
        """Begin stopping: SIGTERM, then SIGKILL after the grace period. Does not wait for the exit."""
        if "stop" not in self._tasks:
            await self._set_desired("stop")
            self._replace_task("stop", self._stop())

    async def drain(self, seconds: float) -> None:
        """Begin draining for up to `seconds`, followed by a stop. Repeated calls have no effect."""
        if self.intent.desired == "run":
            self.intent = replace(self.intent, drain_until=time.time() + seconds, drain_seconds=seconds)
            await self._set_desired("drain")
            self._replace_task("drain", self._drain(seconds))

    @property
    def exit_delivered(self) -> bool:
        """True if the leader is assumed to have received the shard's exit event.

        Events are not acknowledged. An event counts as received after DEAD_STREAM_SECONDS, because a dead
        stream would have been detected by then.
        """
        return self.intent.exit_reported and time.monotonic() - self._exit_reported_at >= DEAD_STREAM_SECONDS

    async def mark_exit_reported(self) -> None:
        self._exit_reported_at = time.monotonic()
        if not self.intent.exit_reported:
            self.intent = replace(self.intent, exit_reported=True)
            await self._save_intent()

    async def _launch(self) -> ProcessId | None:
        try:
            return await asyncio.to_thread(launch_shim, self.directory)
        except OSError as error:
            self._launch_error = f"its shim can't be started: {error}"
            return None

    async def _supervise(self, shim: ProcessId) -> None:
        exited = asyncio.create_task(wait_for_exit(shim), name=f"shim-{self.spec.shard_id}")
        try:
            await self._wait_engine_started(exited)
            if not exited.done():
                self._apply_intent()
            self._update_status(shim_alive=True)
            await exited
        finally:
            await cancel_and_wait(exited)

    async def _wait_engine_started(self, exited: asyncio.Task[None]) -> None:
        """Wait until the shim has started the engine or exited, or its state file is corrupt."""
        while not exited.done():
            if not self._read_state() or (self.state is not None and self.state.phase != "starting"):
                return
            await asyncio.wait({exited}, timeout=RECORD_POLL)

    def _apply_intent(self) -> None:
        if self.intent.desired == "stop":
            self._replace_task("stop", self._stop())
        elif self.intent.desired == "drain":
            self._replace_task("drain", self._drain(self.intent.drain_left(time.time())))
        else:
            self._replace_task("serve", self._serve())

    async def _serve(self) -> None:
        """Wait for readiness, then probe liveness and stop the engine if it becomes unresponsive."""
        if not self.intent.ready:
            await self._until_ready()
        # `unresponsive` is already set if the previous agent exited before it could stop the failed engine.
        if not self.intent.unresponsive:
            if not self.spec.health_path or not self._probe_config.misses:
                return
            reason = await wait_unresponsive(self.spec, self._probe_config)
            log.error("Shard is unresponsive; stopping it", shard=self.spec.shard_id, reason=reason)
            self.intent = replace(self.intent, unresponsive=reason)
            await self._save_intent()
        await self._stop()

    async def _until_ready(self) -> None:
        if self.spec.health_path:
            await wait_ready(self.spec)
        self.intent = replace(self.intent, ready=True)
        await self._save_intent()
        log.info("Shard ready", shard=self.spec.shard_id, port=self.spec.port)
        self._update_status(shim_alive=True)

    async def _drain(self, seconds: float) -> None:
        spec = self.spec
        log.info("Draining shard", shard=spec.shard_id, seconds=round(seconds, 1))
        try:
            async with asyncio.timeout(seconds):
                if spec.drain_signal:
                    self._signal_engine(signal.Signals[spec.drain_signal])
                    await asyncio.Event().wait()  # cancelled by the engine's exit or the deadline
                elif spec.drain_path:
                    await drain_by_http(spec, DRAIN_POLL)
                elif spec.port:
                    await self._drain_by_connections()
        except TimeoutError:
            log.warning("Shard drain timed out", shard=spec.shard_id)
        await self._set_desired("stop")
        await self._stop()

    async def _drain_by_connections(self) -> None:
        """Wait until consecutive polls find no connection to the engine's port."""
        idle_polls = 0
        while idle_polls < IDLE_POLLS:
            idle_polls = (
                idle_polls + 1 if await asyncio.to_thread(count_connections, self.spec.port) == 0 else 0
            )
            await asyncio.sleep(DRAIN_POLL)

    async def _stop(self) -> None:
        """Send SIGTERM to the shim. If the shim does not exit in time, kill both the engine and the shim."""
        shim = self._shim
        if shim is None:
            return
        send_signal(shim, signal.SIGTERM)
        await asyncio.sleep(self.spec.stop_seconds + SHIM_MARGIN)
        log.error("Shim did not exit in time; killing it", shard=self.spec.shard_id, pid=shim.pid)
        await asyncio.to_thread(kill_by_token, self._token)
        send_signal(shim, signal.SIGKILL)

    def _signal_engine(self, number: signal.Signals) -> None:
        if self.engine is not None:
            send_signal(self.engine, number)

    def _finish(self) -> None:
        """Kill leftover processes after the shim has exited, and set the final status."""
        if kill_by_token(self._token):
            log.warning("Killed leftover shard processes", shard=self.spec.shard_id)
        self._read_state()
        self._shim = None
        self._update_status(shim_alive=False)
        status = self.status
        log.info(
            "Shard exited",
            shard=self.spec.shard_id,
            phase=status.phase.value,
            exit_code=status.exit_code,
            error=status.error,
        )

    def _derive_status(self, *, shim_alive: bool) -> Status:
        status = derive_status(self.state, shim_alive, self.intent)
        refused = refusal(status.exit_code, status.last_output) if status.phase is Phase.FAILED else None
        return replace(status, error=refused or status.error)

    def _update_status(self, *, shim_alive: bool) -> None:
        status = self._derive_status(shim_alive=shim_alive)
        if status.phase is Phase.FAILED and self.state is None:
            error = self._launch_error or status.error
            status = replace(status, error=error, last_output=self.directory.shim_errors())
        if status != self.status:
            self.status = status
            self._on_change(self)

    def _read_state(self) -> bool:
        """Reload the shim's state. If the file is corrupt, keep the previous state and return False."""
        try:
            state = self.directory.state()
        except DocumentError as error:
            log.warning("Cannot read shard state", shard=self.spec.shard_id, error=str(error))
            return False
        if state is not None and state.token == self._token:
            self.state = state
        return True

    async def _set_desired(self, desired: DesiredState) -> None:
        self.intent = replace(self.intent, desired=desired)
        await self._save_intent()
        if not self.status.phase.exited:
            self._update_status(shim_alive=True)

    async def _save_intent(self) -> None:
        try:
            await asyncio.to_thread(self._write_intent)
        except OSError as error:
            log.warning("Cannot write shard state", shard=self.spec.shard_id, error=str(error))

    def _write_intent(self) -> None:
        """Write `intent.json` under a lock, because a cancelled task's thread may still be writing it."""
        with self._intent_lock:
            self.directory.write_intent(self.intent)

    def _replace_task(self, name: str, work: Coroutine[Any, Any, None]) -> None:
        """Cancel the shard's current background task, and start `work` in its place."""
        for task in self._tasks.values():
            task.cancel()
        self._tasks[name] = asyncio.create_task(work, name=f"{name}-{self.spec.shard_id}")

    async def _cancel_tasks(self) -> None:
        await cancel_and_wait(*self._tasks.values())
        self._tasks.clear()


def launch_shim(directory: ShardDir) -> ProcessId | None:
    """Start a shim in a new session.

    Uses posix_spawn because subprocess and asyncio objects do not expect a child to outlive them.

    Returns:
        The shim's identity, or None if the shim exited immediately.

    Raises:
        OSError: The process cannot be started.
    """
    flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW
    errors = str(directory.path / SHIM_ERRORS)
    pid = os.posix_spawn(
        _SETSID,
        [_SETSID, sys.executable, "-P", "-m", SHIM_MODULE, str(directory.path)],
        {**os.environ, DIRECTORY_VARIABLE: str(directory.path)},
        file_actions=[
            (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0),
            (os.POSIX_SPAWN_OPEN, 1, os.devnull, os.O_WRONLY, 0),
            (os.POSIX_SPAWN_OPEN, 2, errors, flags, 0o600),
        ],
    )
    process = identify(pid)
    if process is None:
        _reap(pid)
    return process


def find_shim(directory: ShardDir, state: ShimState | None) -> ProcessId | None:
    """Find a shard's running shim through the state file, or else by searching process environments."""
    if state is not None and identify(state.shim.pid) == state.shim:
        return state.shim
    return next(find_by_environment(DIRECTORY_VARIABLE, str(directory.path)), None)


async def wait_for_exit(process: ProcessId) -> None:
    """Wait for a process to exit, and reap it if it is a child of the agent."""
    try:
        descriptor = pidfd_open(process.pid)
    except ProcessLookupError:
        return
    loop = asyncio.get_running_loop()
    exited: asyncio.Future[None] = loop.create_future()
    try:
        if identify(process.pid) != process:
            return
        loop.add_reader(descriptor, _resolve, exited)
        await exited
    finally:
        _reap(process.pid)
        loop.remove_reader(descriptor)
        os.close(descriptor)


def _reap(pid: int) -> None:
    with suppress(ChildProcessError):
        os.waitpid(pid, os.WNOHANG)


def _resolve(exited: asyncio.Future[None]) -> None:
    if not exited.done():
        exited.set_result(None)


def kill_by_token(token: str) -> int:
    """Kill every process that has the shard's token in its environment, and return the count."""
    processes = list(find_by_environment(TOKEN_VARIABLE, token))
    for process in processes:
        with suppress(PermissionError):
            send_signal(process, signal.SIGKILL)
    return len(processes)


def shard_event(spec: ShardSpec, status: Status) -> agent_pb2.AgentMessage:
    event = agent_pb2.ShardEvent(
        shard_id=spec.shard_id,
        replica_id=spec.replica_id,
        generation=spec.generation,
        state=_STATES[status.phase],
        error=status.error or "",
        last_output=status.last_output.splitlines(),
        port=0 if status.phase.exited else spec.port,
    )
    if status.exit_code is not None:
        event.exit_code = status.exit_code
    return agent_pb2.AgentMessage(shard_event=event)


def running_shard(shard: Shard, now: float) -> agent_pb2.RunningShard:
    """Describe a shard for a Register message. `now` is Unix time."""
    spec, state = shard.spec, shard.state
    return agent_pb2.RunningShard(
        shard_id=spec.shard_id,
        replica_id=spec.replica_id,
        model=spec.model,
        profile=spec.profile,
        generation=spec.generation,
        state=_STATES[shard.status.phase],
        port=spec.port,
        gpu_uuids=spec.gpu_uuids,
        age_seconds=max(0.0, now - state.started) if state is not None else 0.0,
        pid=state.engine.pid if state is not None and state.engine is not None else 0,
    )
