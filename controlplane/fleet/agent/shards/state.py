"""A shard's state files, and the status derived from them.

The agent writes `spec.json` and `intent.json`. The shim writes `state.json` and holds `shim.lock` while it
runs, so the lock reliably shows whether the shim is alive.
"""

from __future__ import annotations

import enum
import os
import signal
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from controlplane.base.files import try_lock
from controlplane.fleet.agent.files import (
    DocumentError,
    read_document,
    reserve_space,
    write_document,
    write_reserved,
)
from controlplane.fleet.agent.logs import read_log
from controlplane.fleet.agent.process_id import ProcessId
from controlplane.fleet.agent.shards.spec import ShardSpec, SpecError, validate_spec

SPEC, STATE, INTENT, LOCK, LOG = "spec.json", "state.json", "intent.json", "shim.lock", "output.log"
SHIM_ERRORS = "shim.err"
# Disk space reserved for the shim's final state, in case the disk fills up. That state includes up to 4 KiB
# of engine output, and JSON escaping can expand each byte to six.
RESERVE, RESERVE_BYTES = "state.reserve", 32 << 10
TOKEN_VARIABLE = "AKV_SHARD_TOKEN"  # noqa: S105 - a process marker, not a secret

DIRECTORY_VARIABLE = "AKV_SHARD_DIRECTORY"

ShimPhase = Literal["starting", "running", "stopping", "exited"]
DesiredState = Literal["run", "drain", "stop"]


@dataclass(frozen=True, slots=True)
class _SpecFile:
    token: str
    spec: ShardSpec


@dataclass(frozen=True, slots=True)
class Exit:
    """An engine's exit. `code` is None if the engine was killed by a signal or could not be started."""

    code: int | None
    signal: str | None
    error: str | None
    last_output: str
    stop_requested: bool
    at: float


@dataclass(frozen=True, slots=True)
class ShimState:
    """Contents of `state.json`. Times are Unix seconds, for display only."""

    token: str
    phase: ShimPhase
    shim: ProcessId
    engine: ProcessId | None = None
    started: float = 0.0
    exit: Exit | None = None


@dataclass(frozen=True, slots=True)
class Intent:
    """Contents of `intent.json`: the agent's state for a shard, kept across agent restarts."""

    desired: DesiredState = "run"
    ready: bool = False
    exit_reported: bool = False  # the exit event was sent to a leader
    drain_until: float = 0.0  # Unix time
    drain_seconds: float = 0.0
    unresponsive: str | None = None  # set when liveness probes have failed

    def drain_left(self, now: float) -> float:
        """Return the seconds left to drain at Unix time `now`, capped in case the clock went back."""
        left = max(0.0, self.drain_until - now)
        return min(left, self.drain_seconds) if self.drain_seconds else left


class ShardDir:
    """One shard's directory. Writes raise OSError."""

    def __init__(self, path: Path) -> None:
        self.path = path

    @property
    def log(self) -> Path:
        return self.path / LOG

    def shim_errors(self) -> str:
        """Return the last lines of the shim's stderr."""
        return "\n".join(read_log(self.path / SHIM_ERRORS, 5, limit=1000).lines)

    def create(self, spec: ShardSpec, token: str) -> None:
        """Write the files for a new start, keeping earlier logs."""
        self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
        (self.path / STATE).unlink(missing_ok=True)
        (self.path / INTENT).unlink(missing_ok=True)
        reserve_space(self.path / RESERVE, RESERVE_BYTES)
        write_document(self.path / SPEC, _SpecFile(token, spec))

    def never_launched(self) -> bool:
        """Return True if a start was interrupted before its spec was written."""
        written = [path for path in (self.path / SPEC, self.path / STATE) if os.path.lexists(path)]
        return not written and not self.shim_alive()

    def spec(self) -> tuple[ShardSpec, str]:
        """Read the spec and the token that marks the shard's processes.

        Raises:
            DocumentError: `spec.json` is missing, unreadable or invalid.
        """
        document = read_document(self.path / SPEC, _SpecFile)
        if document is None:
            raise DocumentError(f"{self.path / SPEC} is missing")
        try:
            return validate_spec(document.spec), document.token
        except SpecError as error:
            raise DocumentError(f"{self.path / SPEC}: {error}") from error

    def state(self) -> ShimState | None:
        """Read the shim's state, or return None if the shim has not written it yet.

        Raises:
            DocumentError: `state.json` is unreadable or invalid.
        """
        return read_document(self.path / STATE, ShimState)

    def write_state(self, state: ShimState) -> None:
        write_document(self.path / STATE, state)

    def write_final_state(self, state: ShimState) -> None:
        """Write the final state into the reserved space, for use on a full disk."""
        write_reserved(self.path / STATE, self.path / RESERVE, state)

    def intent(self) -> Intent:
        """Read `intent.json`. If the file is corrupt, return the default, which leaves the shard running."""
        try:
            return read_document(self.path / INTENT, Intent) or Intent()
        except DocumentError:
            return Intent()

    def write_intent(self, intent: Intent) -> None:
        write_document(self.path / INTENT, intent)

    def lock(self) -> int | None:
        """Take the shim's lock and return its descriptor, or None if a shim holds it."""
        return try_lock(self.path / LOCK)

    def shim_alive(self) -> bool:
        descriptor = self.lock()
        if descriptor is None:
            return True
        os.close(descriptor)
        return False


class Phase(enum.Enum):
    STARTING = "starting"
    RUNNING = "running"
    DRAINING = "draining"
    STOPPED = "stopped"
    FAILED = "failed"

    @property
    def exited(self) -> bool:
        return self in {Phase.STOPPED, Phase.FAILED}


@dataclass(frozen=True, slots=True)
class Status:
    """Reported state of a shard. `exit_code` is 128 + signal after a signal, or None if unknown."""

    phase: Phase
    error: str | None = None
    exit_code: int | None = None
    last_output: str = ""


def derive_status(state: ShimState | None, shim_alive: bool, intent: Intent) -> Status:
    """Derive a launched shard's status from its state files."""
    if state is not None and state.exit is not None:
        return _exit_status(state.exit, intent)
    if not shim_alive:
        return _status_without_shim(state, intent)
    if intent.desired in {"drain", "stop"}:
        return Status(Phase.DRAINING)
    return Status(Phase.RUNNING if intent.ready else Phase.STARTING)


def _failed_liveness(intent: Intent) -> bool:
    """Return True if failed liveness probes were the agent's only reason to stop the engine."""
    return bool(intent.unresponsive) and intent.desired == "run"


def _status_without_shim(state: ShimState | None, intent: Intent) -> Status:
    """Return the status of a shard whose shim died without recording an exit.

    The kernel kills the engine when the shim dies, so the shard has exited.
    """
    if _failed_liveness(intent):
        return Status(Phase.FAILED, intent.unresponsive)
    if intent.desired == "stop":
        return Status(Phase.STOPPED)
    if state is None:
        return Status(Phase.FAILED, "its shim exited before starting the engine")
    return Status(Phase.FAILED, "its shim was killed, or the machine restarted; the exit status is unknown")


def _exit_status(exit_info: Exit, intent: Intent) -> Status:
    code = 128 + _signal_number(exit_info.signal) if exit_info.signal else exit_info.code
    if _failed_liveness(intent):
        return Status(Phase.FAILED, intent.unresponsive, code, exit_info.last_output)
    requested = (
        exit_info.stop_requested
        or intent.desired == "stop"
        or (intent.desired == "drain" and not exit_info.error)
    )
    if requested:
        return Status(Phase.STOPPED, None, code, exit_info.last_output)
    if exit_info.error:
        reason = exit_info.error
    elif exit_info.signal:
        reason = f"killed by {exit_info.signal}"
    else:
        reason = f"exited unexpectedly with code {exit_info.code}"
    return Status(Phase.FAILED, reason, code, exit_info.last_output)


def _signal_number(name: str) -> int:
    """Convert a signal name to its number. Real-time signals are named "signal N"."""
    try:
        return signal.Signals[name].value
    except KeyError:
        return int(name.rpartition(" ")[2])
