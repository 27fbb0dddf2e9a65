"""Liveness probe counting, and the status of an engine that fails it."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from controlplane.fleet.agent.process_id import ProcessId
from controlplane.fleet.agent.settings import AgentConfig
from controlplane.fleet.agent.shards.probes import LivenessProbe, ProbeConfig
from controlplane.fleet.agent.shards.state import Exit, Intent, Phase, ShimState, derive_status

PROBE_CONFIG = ProbeConfig(interval=10.0, deadline=30.0, misses=3)
SHIM = ProcessId(1, 1, "boot")


def test_fails_after_consecutive_misses() -> None:
    probe = LivenessProbe(PROBE_CONFIG, 100.0)
    assert probe.record("no response within 30 s", 140.0) is None
    assert probe.record("no response within 30 s", 180.0) is None
    assert probe.record("HTTP status 503", 190.0) == (
        "unresponsive: 3 health probes failed in a row, the last success was 90 s ago; "
        "last error: HTTP status 503"
    )


def test_success_resets_the_count() -> None:
    probe = LivenessProbe(PROBE_CONFIG, 0.0)
    for _ in range(50):
        assert probe.record("no response within 30 s", 0.0) is None
        assert probe.record("no response within 30 s", 0.0) is None
        assert probe.record(None, 0.0) is None
        assert probe.missed == 0


def test_agent_suspension_counts_as_one_miss() -> None:
    assert LivenessProbe(PROBE_CONFIG, 0.0).record("no response within 30 s", 86_400.0) is None


@given(st.lists(st.booleans(), max_size=60), st.integers(1, 8))
def test_only_consecutive_failures_count(results: list[bool], misses: int) -> None:
    probe = LivenessProbe(ProbeConfig(misses=misses), 0.0)
    streak = 0
    for number, good in enumerate(results):
        streak = 0 if good else streak + 1
        assert bool(probe.record(None if good else "refused", float(number))) == (streak >= misses)


@given(st.floats(0, 1, exclude_max=True))
def test_interval_has_jitter(uniform: float) -> None:
    assert 5.0 <= LivenessProbe(PROBE_CONFIG, 0.0).next_delay(uniform) <= 10.0


def test_defaults_tolerate_minutes_of_delay() -> None:
    config = AgentConfig(
        node_id="n", address="127.0.0.1", cluster_hostname="127.0.0.1", cluster_security="insecure-loopback"
    )
    probe_config = config.probe_config()
    assert probe_config == ProbeConfig()
    assert probe_config.misses * (probe_config.deadline + probe_config.interval / 2) >= 200


@pytest.mark.parametrize(
    ("desired", "phase"), [("run", Phase.FAILED), ("drain", Phase.STOPPED), ("stop", Phase.STOPPED)]
)
def test_liveness_stop_is_a_failure_unless_stop_was_requested(desired: str, phase: Phase) -> None:
    ended = Exit(None, "SIGKILL", None, "final output", stop_requested=True, at=0.0)
    intent = Intent(desired=desired, ready=True, unresponsive="unresponsive: 3")  # type: ignore[arg-type]
    status = derive_status(ShimState("t", "exited", SHIM, exit=ended), False, intent)
    assert (status.phase, status.exit_code, status.last_output) == (phase, 137, "final output")
    assert status.error == ("unresponsive: 3" if desired == "run" else None)


def test_unresponsive_shard_fails_only_once_it_has_exited() -> None:
    intent = Intent(ready=True, unresponsive="unresponsive: 3")
    state = ShimState("t", "running", SHIM)
    assert derive_status(state, True, intent).phase is Phase.RUNNING
    ended = derive_status(state, False, intent)
    assert (ended.phase, ended.error) == (Phase.FAILED, "unresponsive: 3")
