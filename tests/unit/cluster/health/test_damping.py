"""Damping of a card's health: sick at once, unknown when it lasts, recoveries ever slower while it flaps."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import pairwise

from hypothesis import given
from hypothesis import strategies as st

from controlplane.cluster.health.damping import DampedHealth, DampingLimits, first, step
from controlplane.cluster.health.verdict import Verdict
from controlplane.model.cards import Health

UP, DOWN = Verdict(Health.HEALTHY, "runs"), Verdict(Health.SICK, "stopped")
UNREACHABLE, SLOW = Verdict(Health.UNKNOWN, "away"), Verdict(Health.UNKNOWN, "slow")
LIMITS = DampingLimits(unknown_cycles=2, immediate_recoveries=1, recovery_cap=8, stable_cycles=20)


def run(inputs: Iterable[Verdict], stored: Verdict | None = None) -> list[DampedHealth]:
    """States after each input."""
    states: list[DampedHealth] = []
    for observed in inputs:
        states.append(step(states[-1], observed, LIMITS) if states else first(observed, stored, stored))
    return states


def published(states: list[DampedHealth]) -> str:
    """One letter a cycle."""
    return "".join("HSU"[state.published.health] for state in states)


def inputs(letters: str) -> list[Verdict]:
    return [{"H": UP, "S": DOWN, "U": UNREACHABLE, "u": SLOW}[letter] for letter in letters]


def test_sick_and_the_first_recovery_are_shown_at_once() -> None:
    assert published(run(inputs("HHSSHHH"))) == "HHSSHHH"


def test_one_missed_reading_is_no_change_and_two_are() -> None:
    assert published(run(inputs("HUHUUHUUUH"))) == "HHHHUHHUUH"


def test_each_further_recovery_must_last_twice_as_long() -> None:
    assert published(run(inputs("SH" + "SHH" + "SHHHH" + "SHHHHHHHH" + "SHHHHHHHH"))) == (
        "SH" + "SSH" + "SSSSH" + "SSSSSSSSH" + "SSSSSSSSH"
    )


def test_an_operator_who_stops_a_card_twice_waits_for_nothing() -> None:
    states = [first(UP, None, None)]
    for observed in inputs("SHSHSH"):
        states.append(step(states[-1], observed))
    assert published(states) == "HSHSHSS"
    assert [state.flapping for state in states] == [False] * 6 + [True]


def test_a_card_that_flaps_every_cycle_stays_sick() -> None:
    states = run(inputs("SH" * 50))
    assert published(states)[2:] == "S" * 98
    assert states[-1].flapping


def test_a_calm_forgets_the_flapping() -> None:
    states = run(inputs("SHSHSH" + "H" * 20 + "SH"))
    assert published(states)[-2:] == "SH"
    assert not states[-1].flapping


def test_unknown_between_does_not_hide_that_the_card_was_sick() -> None:
    assert published(run(inputs("SHSUUHH"))) == "SHSSUUH"


def test_a_record_counts_as_what_was_shown_before() -> None:
    assert published(run(inputs("UU"), stored=DOWN)) == "SU"
    assert published(run(inputs("H"), stored=DOWN)) == "H"
    assert published(run(inputs("U"), stored=None)) == "U"


def test_another_reason_is_shown_when_it_lasts() -> None:
    states = run(inputs("UUuUuUuuu"))
    reasons = [state.published.reason for state in states]
    assert reasons == ["away"] * 7 + ["slow"] * 2


LETTERS = st.text(alphabet="HSUu", max_size=120)


@given(LETTERS)
def test_what_is_shown_anew_was_seen_in_that_cycle(letters: str) -> None:
    states = run(inputs(letters))
    for before, after in pairwise(states):
        if after.published != before.published:
            assert after.published == after.observed


@given(LETTERS)
def test_sick_is_shown_in_the_very_cycle_that_sees_it(letters: str) -> None:
    for state in run(inputs(letters)):
        assert state.observed.health is not Health.SICK or state.published.health is Health.SICK


@given(LETTERS, st.sampled_from("HSU"))
def test_an_input_that_stays_is_shown_in_the_end(letters: str, last: str) -> None:
    states = run(inputs(letters + last * LIMITS.recovery_cap))
    assert published(states)[-1] == last


@given(st.text(alphabet="HS", min_size=1, max_size=200))
def test_flapping_is_shown_ever_more_rarely(letters: str) -> None:
    """Between two calms, the recoveries that are shown take 1, 2, 4, … cycles each, up to the cap."""
    states = run(inputs(letters))
    recoveries = sum(a.published is DOWN and b.published is UP for a, b in pairwise(states))
    stable_periods = sum(state.streak == LIMITS.stable_cycles for state in states)
    fast = 4  # 1, 2, 4 and 8 cycles
    assert recoveries <= (stable_periods + 1) * fast + len(letters) / (LIMITS.recovery_cap + 1)
