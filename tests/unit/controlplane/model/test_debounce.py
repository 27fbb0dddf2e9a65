"""Debouncing of one card, as properties over any history of reads."""

from __future__ import annotations

from dataclasses import dataclass, replace
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from controlplane.model.cards import Health
from controlplane.model.debounce import CardState, Observation, PollGate, PollLimits, first_state, next_state

LIMITS = PollLimits(sick_polls=3, absent_polls=2)
IN_USE = CardState(present=True, enabled=True, healthy=True)
SICK = Observation(True, True, Health.SICK)
HEALTHY = Observation(True, True, Health.HEALTHY)
UNKNOWN = Observation(True, True, Health.UNKNOWN)
ABSENT = Observation(False, None)
DISABLED = Observation(True, False, Health.HEALTHY)

observations = st.builds(
    Observation,
    st.sampled_from([True, False, None]),
    st.sampled_from([True, False, None]),
    st.sampled_from(Health),
    st.sampled_from(Health),
)


@dataclass(frozen=True)
class Read:
    observed: Observation
    counts: bool


reads = st.lists(st.builds(Read, observations, st.booleans()), max_size=30)


def run(history: list[Read], state: CardState = IN_USE) -> CardState:
    for read in history:
        state = next_state(state, read.observed, read.counts, LIMITS)
    return state


def test_sick_needs_three_polls() -> None:
    polls = [Read(SICK, True)]
    assert run(polls * 2).reason is None
    assert run(polls * 3).reason == "sick"


def test_absent_needs_two_polls() -> None:
    assert run([Read(ABSENT, True)]).reason is None
    assert run([Read(ABSENT, True)] * 2).reason == "absent"


@pytest.mark.parametrize("between", [HEALTHY, UNKNOWN])
def test_other_health_resets_the_sick_count(between: Observation) -> None:
    assert run([*[Read(SICK, True)] * 2, Read(between, True), *[Read(SICK, True)] * 2]).reason is None


@given(reads)
def test_healthy_applies_immediately(history: list[Read]) -> None:
    for counts in (True, False):
        assert run([*history, Read(HEALTHY, counts)]).reason is None


@given(reads, observations)
def test_early_read_never_removes_a_card(history: list[Read], observed: Observation) -> None:
    before = run(history)
    after = next_state(before, observed, False, LIMITS)
    assert not after.reason or before.reason
    assert after.sick_polls <= before.sick_polls
    assert after.absent_polls <= before.absent_polls


@given(reads, observations)
def test_one_poll_advances_each_count_by_one_at_most(history: list[Read], observed: Observation) -> None:
    before = run(history)
    after = next_state(before, observed, True, LIMITS)
    assert after.sick_polls <= before.sick_polls + 1
    assert after.absent_polls <= before.absent_polls + 1


@given(reads, st.booleans(), st.sampled_from(Health))
def test_unknown_health_keeps_the_state(history: list[Read], counts: bool, last: Health) -> None:
    before = run(history)
    unknown = Observation(True, None, Health.UNKNOWN, last)
    assert next_state(before, unknown, counts, LIMITS).healthy == before.healthy


@given(reads, st.booleans(), st.sampled_from(Health))
def test_unreadable_record_changes_nothing(history: list[Read], counts: bool, last: Health) -> None:
    before = run(history)
    assert next_state(before, Observation(None, None, last, last), counts, LIMITS) == before


def test_returning_card_keeps_its_health() -> None:
    gone = run([Read(ABSENT, True)] * 2)
    assert run([Read(UNKNOWN, False)], gone).reason is None
    sick_and_gone = run([*[Read(SICK, True)] * 3, *[Read(ABSENT, True)] * 2])
    assert run([Read(UNKNOWN, True)], sick_and_gone).reason == "sick"


def test_disabled_host_applies_on_next_poll() -> None:
    assert run([Read(DISABLED, False)]).reason is None
    disabled = run([Read(DISABLED, True)])
    assert disabled.reason == "host disabled"
    assert run([Read(HEALTHY, False)], disabled).reason is None


@pytest.mark.parametrize(
    ("observed", "reason"),
    [
        (HEALTHY, None),
        (SICK, "sick"),
        (ABSENT, "absent"),
        (DISABLED, "host disabled"),
        (UNKNOWN, None),
        (replace(UNKNOWN, last_known=Health.SICK), "sick"),
        (replace(UNKNOWN, last_known=Health.HEALTHY), None),
        (Observation(None, None), "absent"),
    ],
)
def test_first_observation_applies_immediately(observed: Observation, reason: str | None) -> None:
    assert first_state(observed).reason == reason


@given(st.lists(st.tuples(st.floats(0, 1.5), st.booleans()), max_size=60))
def test_polls_count_at_most_once_an_interval(steps: list[tuple[float, bool]]) -> None:
    gate, now, counted = PollGate(1.0), 0.0, []
    for step, is_poll in steps:
        now += step
        if gate.counts(now, is_poll):
            assert is_poll
            counted.append(now)
    assert all(later >= earlier + 1.0 for earlier, later in pairwise(counted))


def test_regular_polls_all_count() -> None:
    gate = PollGate(0.1)
    assert all(gate.counts(100 + number * 0.125, True) for number in range(20))
