"""Deriving the status of a shard from its state files."""

from __future__ import annotations

import pytest

from controlplane.fleet.agent.process_id import ProcessId
from controlplane.fleet.agent.shards.state import Exit, Intent, Phase, ShimState, derive_status

PROCESS = ProcessId(100, 5, "boot")


def state(phase: str, ended: Exit | None = None) -> ShimState:
    return ShimState("t", phase, PROCESS, PROCESS, 1.0, ended)  # type: ignore[arg-type]


def exit_info(
    code: int | None = 0, name: str | None = None, error: str | None = None, *, stop_requested: bool = False
) -> Exit:
    return Exit(code, name, error, "bye", stop_requested, 2.0)


@pytest.mark.parametrize(
    ("record", "shim_alive", "intent", "phase", "code"),
    [
        (None, True, Intent(), Phase.STARTING, None),
        (None, False, Intent(), Phase.FAILED, None),
        (None, False, Intent("stop"), Phase.STOPPED, None),
        (state("running"), True, Intent(), Phase.STARTING, None),
        (state("running"), True, Intent(ready=True), Phase.RUNNING, None),
        (state("running"), True, Intent("drain", ready=True), Phase.DRAINING, None),
        (state("stopping"), True, Intent("stop", ready=True), Phase.DRAINING, None),
        (state("running"), False, Intent(ready=True), Phase.FAILED, None),
        (state("exited", exit_info(3)), False, Intent(), Phase.FAILED, 3),
        (state("exited", exit_info(0)), False, Intent(), Phase.FAILED, 0),
        (state("exited", exit_info(None, "SIGSEGV")), False, Intent(), Phase.FAILED, 139),
        (state("exited", exit_info(None, "signal 34")), False, Intent(), Phase.FAILED, 162),
        (state("exited", exit_info(None, None, "no such program")), False, Intent(), Phase.FAILED, None),
        (
            state("exited", exit_info(None, "SIGTERM", stop_requested=True)),
            False,
            Intent(),
            Phase.STOPPED,
            143,
        ),
        (state("exited", exit_info(0)), False, Intent("drain"), Phase.STOPPED, 0),
        (state("exited", exit_info(1)), False, Intent("stop"), Phase.STOPPED, 1),
    ],
)
def test_status_is_derived_from_state_files(
    record: ShimState | None, shim_alive: bool, intent: Intent, phase: Phase, code: int | None
) -> None:
    status = derive_status(record, shim_alive, intent)
    assert (status.phase, status.exit_code) == (phase, code)
    assert bool(status.error) is (phase is Phase.FAILED)


def test_resumed_drain_is_capped_at_its_original_length() -> None:
    drain = Intent("drain", drain_until=1060.0, drain_seconds=60.0)
    assert [drain.drain_left(current) for current in (1000.0, 1050.0, 1061.0)] == [60.0, 10.0, 0.0]
    assert drain.drain_left(1000.0 - 86400) == 60.0, "the clock went back by a day"
    assert Intent("drain", drain_until=1060.0).drain_left(1000.0) == 60.0, "a record of an older version"
