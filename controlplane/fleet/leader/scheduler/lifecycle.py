"""Pure state machine for one shard on the leader.

Times are monotonic seconds. Each start of a shard has a new generation; events from other generations are
ignored.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from enum import Enum

from akv.v1 import agent_pb2 as pb

FIRST_RETRY_SECONDS = 2.0
LONGEST_RETRY_SECONDS = 300.0
# A shard's count of consecutive failures is reset once the shard has run for this many seconds.
STABLE_SECONDS = 600.0
NEVER = float("-inf")
MAX_OUTPUT_LINES = 50
MAX_LINE_CHARS = 1000


class Phase(Enum):
    PENDING = "pending"  # placed but never started
    UNKNOWN = "unknown"  # started by an earlier leader; its node has not registered yet
    STARTING = "starting"
    RUNNING = "running"
    DRAINING = "draining"
    ABORTING = "aborting"  # start timed out; waiting for the node to confirm the stop
    STOPPED = "stopped"
    FAILED = "failed"


# Phases in which the shard has no process.
INACTIVE_PHASES = frozenset({Phase.PENDING, Phase.STOPPED, Phase.FAILED})

_PHASES = {
    pb.SHARD_STATE_STARTING: Phase.STARTING,
    pb.SHARD_STATE_RUNNING: Phase.RUNNING,
    pb.SHARD_STATE_DRAINING: Phase.DRAINING,
    pb.SHARD_STATE_STOPPED: Phase.STOPPED,
    pb.SHARD_STATE_FAILED: Phase.FAILED,
}

# Maps consecutive failures to a delay in seconds.
RetryDelay = Callable[[int], float]


@dataclass(frozen=True, slots=True)
class ShardStatus:
    """The leader's view of one shard. `last_output` and `exit_code` describe its most recent exit."""

    phase: Phase
    generation: int
    since: float  # start of the current phase
    reason: str = ""
    failures: int = 0
    retry_at: float = 0.0
    stop_requested_at: float = NEVER
    port: int = 0
    progress: pb.ShardProgress | None = None
    last_output: tuple[str, ...] = ()
    exit_code: int | None = None
    # True if the shard exited while its node was disconnected, so that its exit event may still arrive.
    awaiting_exit_report: bool = False


def retry_delay(failures: int) -> float:
    """Return the restart backoff in seconds. It doubles with each consecutive failure, up to a cap."""
    exponent = min(max(failures, 1) - 1, 16)
    return min(LONGEST_RETRY_SECONDS, FIRST_RETRY_SECONDS * 2.0**exponent)


def placed(generation: int, now: float, failures: int = 0) -> ShardStatus:
    """Create a shard's initial status. `generation` is nonzero if an earlier leader started the shard."""
    phase = Phase.UNKNOWN if generation else Phase.PENDING
    return ShardStatus(phase, generation, now, failures=failures)


def starting(status: ShardStatus, generation: int, now: float) -> ShardStatus:
    """Record a start command, keeping the details of the previous exit for display."""
    return ShardStatus(
        Phase.STARTING,
        generation,
        now,
        failures=status.failures,
        last_output=status.last_output,
        exit_code=status.exit_code,
    )


def failed(status: ShardStatus, reason: str, now: float, delay: RetryDelay = retry_delay) -> ShardStatus:
    """Count a failure and schedule the restart."""
    stable = status.phase is Phase.RUNNING and now - status.since >= STABLE_SECONDS
    failures = 1 if stable else status.failures + 1
    return replace(
        status,
        phase=Phase.FAILED,
        since=now,
        reason=reason,
        failures=failures,
        retry_at=now + delay(failures),
        progress=None,
    )


def stopped(status: ShardStatus, now: float, delay: RetryDelay = retry_delay) -> ShardStatus:
    """Record that a shard has stopped.

    A stop that the leader did not request counts as a failure. After a requested stop, the shard may restart
    after the shortest retry delay.
    """
    if status.stop_requested_at == NEVER:
        return failed(status, "stopped without a request from the leader", now, delay)
    return replace(
        status, phase=Phase.STOPPED, since=now, reason="stopped", retry_at=now + delay(1), progress=None
    )


def gone(status: ShardStatus, now: float, delay: RetryDelay = retry_delay) -> ShardStatus:
    """Handle a stop or drain response saying that the shard is not running."""
    if status.phase in INACTIVE_PHASES:
        return status
    if status.phase is Phase.DRAINING:
        return stopped(status, now, delay)
    return failed(status, status.reason or "shard not found on its node", now, delay)


def aborting(status: ShardStatus, reason: str, now: float) -> ShardStatus:
    """Abort a start that timed out. The engine may be running, so it must be stopped before a restart."""
    if status.phase is not Phase.STARTING:
        return status
    return replace(status, phase=Phase.ABORTING, since=now, reason=reason, progress=None)


def on_event(
    status: ShardStatus, event: pb.ShardEvent, now: float, delay: RetryDelay = retry_delay
) -> ShardStatus:
    """Apply a state change reported by the shard's agent."""
    phase = _PHASES.get(event.state)
    if phase is None or event.generation != status.generation:
        return status
    if _has_exited(status):
        return _with_late_exit(status, phase, event)
    updated = _with_exit(status, event)
    if phase is Phase.FAILED or (phase is Phase.STOPPED and status.phase is Phase.ABORTING):
        abort_reason = status.reason if status.phase is Phase.ABORTING else ""
        return failed(updated, abort_reason or event.error or "the node gave no reason", now, delay)
    if phase is Phase.STOPPED:
        return stopped(updated, now, delay)
    if phase is status.phase or not _is_forward(status.phase, phase):
        return replace(updated, port=event.port or updated.port)
    return replace(updated, phase=phase, since=now, reason="", port=event.port or updated.port, progress=None)


def _with_exit(status: ShardStatus, event: pb.ShardEvent) -> ShardStatus:
    output = tuple(line[:MAX_LINE_CHARS] for line in event.last_output[-MAX_OUTPUT_LINES:])
    updated = replace(status, last_output=output or status.last_output)
    return replace(updated, exit_code=event.exit_code) if event.HasField("exit_code") else updated


def _with_late_exit(status: ShardStatus, phase: Phase, event: pb.ShardEvent) -> ShardStatus:
    """Add exit details to a shard that `missing` already marked failed, without counting another failure."""
    if not status.awaiting_exit_report or phase not in {Phase.STOPPED, Phase.FAILED}:
        return status
    reason = event.error if phase is Phase.FAILED and event.error else status.reason
    return replace(_with_exit(status, event), reason=reason, awaiting_exit_report=False)


def _has_exited(status: ShardStatus) -> bool:
    return status.phase in {Phase.STOPPED, Phase.FAILED}


def _is_forward(before: Phase, after: Phase) -> bool:
    """Return True for a forward transition. A delayed event must not move the phase back."""
    order = (Phase.UNKNOWN, Phase.STARTING, Phase.RUNNING, Phase.DRAINING)
    return before in order and order.index(after) > order.index(before)


def on_progress(status: ShardStatus, progress: pb.ShardProgress) -> ShardStatus:
    """Record download progress without extending the start deadline."""
    if progress.generation != status.generation or status.phase is not Phase.STARTING:
        return status
    return replace(status, progress=progress)


def adopted(status: ShardStatus, running: pb.RunningShard, now: float) -> ShardStatus:
    """Handle a Register that lists this generation of the shard."""
    phase = _PHASES.get(running.state, Phase.RUNNING)
    if phase is status.phase or status.phase is Phase.ABORTING:
        return replace(status, port=running.port or status.port)
    if status.phase is not Phase.UNKNOWN:
        # This leader already tracks the shard, so ignore the age that the agent reports. A false age above
        # STABLE_SECONDS would reset the shard's restart backoff.
        return replace(status, phase=phase, since=now, reason="", port=running.port)
    if phase is Phase.DRAINING:
        # The drain's start time is unknown, so allow the full drain period again.
        return replace(status, phase=phase, since=now, stop_requested_at=now, reason="", port=running.port)
    started_at = now - max(0.0, running.age_seconds)
    return replace(status, phase=phase, since=started_at, reason="", port=running.port)


def missing(status: ShardStatus, now: float, delay: RetryDelay = retry_delay) -> ShardStatus:
    """Handle a Register that does not list the shard."""
    if status.phase in INACTIVE_PHASES or status.phase in {Phase.DRAINING, Phase.ABORTING}:
        return gone(status, now, delay)
    return replace(
        failed(status, "shard was missing when its node registered", now, delay), awaiting_exit_report=True
    )


def draining(status: ShardStatus, now: float) -> ShardStatus:
    return replace(status, phase=Phase.DRAINING, since=now, stop_requested_at=now)


def stop_requested(status: ShardStatus, now: float) -> ShardStatus:
    return replace(status, stop_requested_at=now)
