"""A request's state machine."""

import math

import pytest
from akv_client.restore import events
from akv_client.restore.state import Restore, State, advance
from akv_client.transfer.rate import Rate
from akv_client.values import LoadMiss

PROMPT = range(1100)
REST = range(1000, 1100)
INTO_POOL = events.CardHit(card=1, size=8000, span=range(200, 1000), pool_chunks=80)
TO_DEVICE = events.CardHit(card=1, size=8000, span=range(200, 1000), pool_chunks=0)
FOUND = events.HitFound(REST, INTO_POOL, now=5)
OFFER = events.Offered(on_device=200, tokens=800, junction=0)

History = list[events.Event]


def after(*history: events.Event) -> Restore:
    restore = Restore(PROMPT)
    for event in history:
        restore = advance(restore, event)
    return restore


def states(*history: events.Event) -> list[str]:
    return [after(*history[: count + 1]).state.name for count in range(len(history))]


def test_restore_through_the_pool() -> None:
    load: History = [events.LookupStarted(PROMPT), FOUND, events.LoadStarted(), events.LoadEnded(None)]
    copy: History = [events.NothingToRead(REST), OFFER, events.Allocated(loads=True), events.Copied()]
    assert states(*load, *copy, events.Allocated(loads=False)) == [
        *("SEARCHING", "QUEUED", "LOADING", "READY"),
        *("READY", "READY", "COPYING", "READY"),
        "COMPUTING",
    ]


def test_staged_restore_starts_with_its_device_blocks() -> None:
    found = events.HitFound(REST, TO_DEVICE, now=5)
    history: History = [found, OFFER, events.Allocated(loads=True), events.LoadEnded(None)]
    assert states(*history) == ["QUEUED", "QUEUED", "LOADING", "READY"]
    assert (after(*history).prefill, after(*history).load_limit) == (REST, math.inf)


def test_hit_that_is_found_again_keeps_its_age_and_verdict() -> None:
    rate = Rate(1e9, measured_at=5)
    restore = after(FOUND, events.Accepted(rate), events.HitFound(REST, INTO_POOL, now=9))
    assert (restore.queued_at, restore.accepted) == (5, rate)


def test_declined_hit_is_neither_offered_nor_found_again() -> None:
    restore = after(FOUND, OFFER, events.GivenUp(LoadMiss.DECLINED))
    assert (restore.state, restore.offer, restore.load_limit) == (State.SEARCHING, None, 0)
    assert (restore.prefill, restore.miss_reason) == (range(200, 1100), LoadMiss.DECLINED)


@pytest.mark.parametrize(("hit", "first_computed"), [(INTO_POOL, 800), (TO_DEVICE, 200)])
def test_only_a_pool_keeps_what_has_arrived(hit: events.CardHit, first_computed: int) -> None:
    loading: History = [events.HitFound(REST, hit, now=5), events.LoadStarted(), events.Progressed(2000)]
    restore = after(*loading, events.GivenUp(LoadMiss.DECLINED))
    assert (restore.state, restore.prefill.start) == (State.STOPPING, first_computed)
    assert not restore.may_search


@pytest.mark.parametrize("was_declined", [False, True])
def test_load_that_ends_early_has_failed_unless_it_was_declined(was_declined: bool) -> None:
    decision: History = [events.GivenUp(LoadMiss.DECLINED)] * was_declined
    restore = after(FOUND, events.LoadStarted(), *decision, events.LoadEnded(cut_at=599))
    assert restore.miss_reason is (LoadMiss.DECLINED if was_declined else LoadMiss.FAILED)
    assert restore.prefill == range(599, 1100)


def test_interrupted_restore_gets_one_more_try_for_what_has_arrived() -> None:
    attempt: History = [FOUND, events.LoadStarted(), events.LoadEnded(cut_at=599)]
    assert after(*attempt).load_limit == 599
    assert after(*attempt, *attempt).load_limit == 0


def test_preempted_request_does_not_repeat_a_failed_load() -> None:
    failed: History = [FOUND, events.GivenUp(LoadMiss.FAILED), events.NothingToRead(PROMPT)]
    restore = after(*failed, events.Allocated(loads=False), events.Preempted(PROMPT))
    assert (restore.state, restore.load_limit) == (State.SEARCHING, 0)


def test_blocked_request_searches_only_after_a_transfer_has_ended() -> None:
    assert not after(events.Blocked(REST)).may_search
    assert after(events.Blocked(REST), events.Unblocked()).may_search


def test_hold_counts_from_its_first_step() -> None:
    searched = events.NothingToRead(PROMPT)
    assert after(searched, events.Held(now=1), searched, events.Held(now=2)).held_since == 1


@pytest.mark.parametrize(
    "late", [events.Progressed(1), events.LoadEnded(cut_at=0), events.Copied(), events.Unblocked()]
)
def test_late_report_changes_nothing(late: events.Event) -> None:
    served_by_another_connector: History = [FOUND, events.LoadStarted(), events.Allocated(loads=False)]
    assert after(*served_by_another_connector, late) == after(*served_by_another_connector)
