"""Flap damping. Sequences have one letter per cycle: H healthy, S sick, U or u unknown."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import pairwise

from hypothesis import given
from hypothesis import strategies as st

from controlplane.cluster.health.damping import DampedHealth, DampingLimits, first, step
from controlplane.cluster.health.verdict import Verdict
from controlplane.model.cards import Health

UP, DOWN = Verdict(Health.HEALTHY, "runs"), Verdict(Health.SICK, "stopped")
UNREACHABLE, SLOW = Verdict(Health.UNKNOWN, "unreachable"), Verdict(Health.UNKNOWN, "slow")
LIMITS = DampingLimits(unknown_cycles=2, immediate_recoveries=1, recovery_cap=8, stable_cycles=20)


def run(inputs: Iterable[Verdict], stored: Verdict | None = None) -> list[DampedHealth]:
    """States after each input."""
    states: list[DampedHealth] = []
    for observed in inputs:
        states.append(step(states[-1], observed, LIMITS) if states else first(observed, stored, stored))
    return states


def published(states: list[DampedHealth]) -> str:
    """Return the published health as one letter per cycle."""
    return "".join("HSU"[state.published.health] for state in states)


def inputs(letters: str) -> list[Verdict]:
    return [{"H": UP, "S": DOWN, "U": UNREACHABLE, "u": SLOW}[letter] for letter in letters]


def test_sick_and_first_recovery_are_immediate() -> None:
    assert published(run(inputs("HHSSHHH"))) == "HHSSHHH"


def test_unknown_needs_two_cycles() -> None:
    assert published(run(inputs("HUHUUHUUUH"))) == "HHHHUHHUUH"


def test_each_further_recovery_must_last_twice_as_long() -> None:
    assert published(run(inputs("SH" + "SHH" + "SHHHH" + "SHHHHHHHH" + "SHHHHHHHH"))) == (
        "SH" + "SSH" + "SSSSH" + "SSSSSSSSH" + "SSSSSSSSH"
    )


def test_two_recoveries_are_immediate_by_default() -> None:
    states = [first(UP, None, None)]
    for observed in inputs("SHSHSH"):
        states.append(step(states[-1], observed))
    assert published(states) == "HSHSHSS"
    assert [state.flapping for state in states] == [False] * 6 + [True]


def test_card_that_flaps_every_cycle_stays_sick() -> None:
    states = run(inputs("SH" * 50))
    assert published(states)[2:] == "S" * 98
    assert states[-1].flapping


def test_stable_period_resets_flapping() -> None:
    states = run(inputs("SHSHSH" + "H" * 20 + "SH"))
    assert published(states)[-2:] == "SH"
    assert not states[-1].flapping


def test_unknown_does_not_reset_the_recovery_delay() -> None:
    assert published(run(inputs("SHSUUHH"))) == "SHSSUUH"


def test_stored_verdict_is_the_initial_state() -> None:
    assert published(run(inputs("UU"), stored=DOWN)) == "SU"
    assert published(run(inputs("H"), stored=DOWN)) == "H"
    assert published(run(inputs("U"), stored=None)) == "U"


def test_new_reason_is_published_once_it_persists() -> None:
    states = run(inputs("UUuUuUuuu"))
    reasons = [state.published.reason for state in states]
    assert reasons == ["unreachable"] * 7 + ["slow"] * 2


LETTERS = st.text(alphabet="HSUu", max_size=120)


@given(LETTERS)
def test_published_change_matches_the_current_observation(letters: str) -> None:
    states = run(inputs(letters))
    for before, after in pairwise(states):
        if after.published != before.published:
            assert after.published == after.observed


@given(LETTERS)
def test_sick_is_never_delayed(letters: str) -> None:
    for state in run(inputs(letters)):
        assert state.observed.health is not Health.SICK or state.published.health is Health.SICK


@given(LETTERS, st.sampled_from("HSU"))
def test_constant_input_is_eventually_published(letters: str, last: str) -> None:
    states = run(inputs(letters + last * LIMITS.recovery_cap))
    assert published(states)[-1] == last


@given(st.text(alphabet="HS", min_size=1, max_size=200))
def test_published_recoveries_are_bounded(letters: str) -> None:
    """Between stable periods, recoveries take 1, 2, 4, … cycles each, up to the cap."""
    states = run(inputs(letters))
    recoveries = sum(a.published is DOWN and b.published is UP for a, b in pairwise(states))
    stable_periods = sum(state.streak == LIMITS.stable_cycles for state in states)
    fast = 4  # 1, 2, 4 and 8 cycles
    assert recoveries <= (stable_periods + 1) * fast + len(letters) / (LIMITS.recovery_cap + 1)
