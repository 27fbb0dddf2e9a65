"""The leader's shard state machine, including late, duplicate and stale events."""

from __future__ import annotations

from dataclasses import replace

import pytest

from akv.v1 import agent_pb2 as pb
from controlplane.fleet.leader.scheduler import lifecycle
from controlplane.fleet.leader.scheduler.lifecycle import Phase, ShardStatus

GENERATION = 5


def status(phase: Phase = Phase.STARTING, **fields: object) -> ShardStatus:
    return replace(ShardStatus(phase, GENERATION, 100.0), **fields)  # type: ignore[arg-type]


def event(state: pb.ShardState.ValueType, generation: int = GENERATION, **fields: object) -> pb.ShardEvent:
    return pb.ShardEvent(shard_id="m-0-0", generation=generation, state=state, **fields)  # type: ignore[arg-type]


def test_running_event_sets_port() -> None:
    after = lifecycle.on_event(status(), event(pb.SHARD_STATE_RUNNING, port=8000), 130.0)
    assert (after.phase, after.port, after.since) == (Phase.RUNNING, 8000, 130.0)


def test_progress_keeps_start_time() -> None:
    before = status()
    progress = pb.ShardProgress(generation=GENERATION, bytes_done=1, bytes_total=2)
    after = lifecycle.on_progress(before, progress)
    assert after.since == before.since
    assert after.progress is not None
    assert lifecycle.on_progress(status(Phase.RUNNING), progress) == status(Phase.RUNNING)
    older = pb.ShardProgress(generation=GENERATION - 1)
    assert lifecycle.on_progress(before, older) == before


def test_duplicate_starting_event_keeps_start_time() -> None:
    assert lifecycle.on_event(status(), event(pb.SHARD_STATE_STARTING), 130.0).since == 100.0


@pytest.mark.parametrize("generation", [GENERATION - 1, GENERATION + 1, 0])
@pytest.mark.parametrize("state", [pb.SHARD_STATE_RUNNING, pb.SHARD_STATE_FAILED, pb.SHARD_STATE_STOPPED])
def test_other_generations_are_ignored(state: pb.ShardState.ValueType, generation: int) -> None:
    assert lifecycle.on_event(status(), event(state, generation), 130.0) == status()


@pytest.mark.parametrize("over", [Phase.FAILED, Phase.STOPPED])
@pytest.mark.parametrize("state", list(pb.ShardState.values()))
def test_events_after_exit_are_ignored(over: Phase, state: pb.ShardState.ValueType) -> None:
    assert lifecycle.on_event(status(over), event(state), 130.0) == status(over)


def test_late_event_does_not_move_phase_back() -> None:
    assert (
        lifecycle.on_event(status(Phase.DRAINING), event(pb.SHARD_STATE_RUNNING), 130.0).phase
        is Phase.DRAINING
    )
    assert (
        lifecycle.on_event(status(Phase.RUNNING), event(pb.SHARD_STATE_STARTING), 130.0).phase
        is Phase.RUNNING
    )


def test_unknown_state_is_ignored() -> None:
    assert lifecycle.on_event(status(), event(pb.SHARD_STATE_UNSPECIFIED), 130.0) == status()


def test_a_crash_keeps_reason_exit_code_and_last_output() -> None:
    crash = event(pb.SHARD_STATE_FAILED, error="killed", exit_code=137, last_output=["a", "b"])
    after = lifecycle.on_event(status(Phase.RUNNING), crash, 130.0)
    assert (after.phase, after.reason, after.exit_code) == (Phase.FAILED, "killed", 137)
    assert after.last_output == ("a", "b")
    assert (after.failures, after.retry_at) == (1, 132.0)


def test_backoff_grows_to_cap_and_resets_after_stable_run() -> None:
    delays = [lifecycle.retry_delay(n) for n in (1, 2, 3, 8, 9, 10_000)]
    assert delays == [2, 4, 8, 256, 300, 300]
    crash = event(pb.SHARD_STATE_FAILED)
    assert lifecycle.on_event(status(Phase.RUNNING, failures=7), crash, 101.0).failures == 8
    assert lifecycle.on_event(status(Phase.RUNNING, failures=7), crash, 700.0).failures == 1


def test_restart_keeps_failure_count() -> None:
    failed = lifecycle.failed(status(), "x", 110.0)
    again = lifecycle.starting(failed, 6, 120.0)
    assert (again.phase, again.generation, again.failures, again.reason) == (Phase.STARTING, 6, 1, "")


def test_timed_out_start_is_aborting_until_exit() -> None:
    slow = lifecycle.aborting(status(), "too slow", 200.0)
    assert slow.phase is Phase.ABORTING
    assert lifecycle.on_event(slow, event(pb.SHARD_STATE_RUNNING), 201.0).phase is Phase.ABORTING
    for end in (pb.SHARD_STATE_STOPPED, pb.SHARD_STATE_FAILED):
        after = lifecycle.on_event(slow, event(end), 201.0)
        assert (after.phase, after.reason, after.failures) == (Phase.FAILED, "too slow", 1)
    assert lifecycle.gone(slow, 201.0).phase is Phase.FAILED
    assert lifecycle.missing(slow, 201.0).phase is Phase.FAILED


def test_late_abort_does_not_affect_running_shard() -> None:
    assert lifecycle.aborting(status(Phase.RUNNING), "not confirmed", 200.0) == status(Phase.RUNNING)


def test_adoption_takes_the_age_of_the_shard_into_account() -> None:
    running = pb.RunningShard(
        shard_id="m-0-0", generation=GENERATION, state=pb.SHARD_STATE_STARTING, age_seconds=60, port=9
    )
    after = lifecycle.adopted(lifecycle.placed(GENERATION, 100.0), running, 110.0)
    assert (after.phase, after.since, after.port) == (Phase.STARTING, 50.0, 9)
    assert lifecycle.adopted(after, running, 120.0).since == 50.0


def test_adopted_drain_restarts_its_deadline() -> None:
    running = pb.RunningShard(
        shard_id="m-0-0", generation=GENERATION, state=pb.SHARD_STATE_DRAINING, age_seconds=9000
    )
    after = lifecycle.adopted(lifecycle.placed(GENERATION, 100.0), running, 110.0)
    assert (after.phase, after.since, after.stop_requested_at) == (Phase.DRAINING, 110.0, 110.0)


def test_late_exit_details_do_not_count_a_second_failure() -> None:
    missed = lifecycle.missing(status(Phase.RUNNING), 110.0)
    assert missed.reason == "shard was missing when its node registered"
    crash = event(pb.SHARD_STATE_FAILED, error="exit code 7", exit_code=7, last_output=["final output"])
    updated = lifecycle.on_event(missed, crash, 111.0)
    assert (updated.reason, updated.exit_code, updated.last_output) == ("exit code 7", 7, ("final output",))
    assert (updated.failures, updated.retry_at, updated.since) == (1, missed.retry_at, 110.0)
    assert lifecycle.on_event(updated, event(pb.SHARD_STATE_FAILED, error="again"), 112.0) == updated
    assert lifecycle.on_event(missed, event(pb.SHARD_STATE_RUNNING), 111.0) == missed
    assert not lifecycle.starting(missed, 6, 120.0).awaiting_exit_report


def test_output_is_bounded() -> None:
    crash = event(pb.SHARD_STATE_FAILED, last_output=["x" * 5000] * 100)
    kept = lifecycle.on_event(status(), crash, 130.0).last_output
    assert (len(kept), {len(line) for line in kept}) == (50, {1000})


def test_missing_shard_fails_only_if_it_should_be_running() -> None:
    assert lifecycle.missing(status(Phase.RUNNING), 110.0).phase is Phase.FAILED
    assert lifecycle.missing(lifecycle.placed(GENERATION, 1.0), 110.0).phase is Phase.FAILED
    assert lifecycle.missing(lifecycle.draining(status(), 105.0), 110.0).phase is Phase.STOPPED
    assert lifecycle.missing(lifecycle.placed(0, 1.0), 110.0) == lifecycle.placed(0, 1.0)


@pytest.mark.parametrize("claimed", [pb.SHARD_STATE_RUNNING, pb.SHARD_STATE_DRAINING])
def test_agent_cannot_reset_the_backoff_with_an_invented_history(claimed: pb.ShardState.ValueType) -> None:
    running = pb.RunningShard(shard_id="m-0-0", generation=GENERATION, state=claimed, age_seconds=9000)
    adopted = lifecycle.adopted(status(failures=5), running, 110.0)
    for after in (
        lifecycle.on_event(adopted, event(pb.SHARD_STATE_STOPPED), 111.0),
        lifecycle.missing(adopted, 111.0),
    ):
        assert (after.phase, after.failures) == (Phase.FAILED, 6)
