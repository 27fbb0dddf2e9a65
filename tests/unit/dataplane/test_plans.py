"""Validation, ordering and comparison of slot plans."""

from __future__ import annotations

import pytest

from controlplane.gateway.dataplane import plan_to_message
from dataplane.plans import (
    MAX_SEQUENCE_STEP,
    InvalidPlanError,
    StalePlanError,
    change_between,
    check_order,
    check_plan,
    native_slots,
)
from tests.support.dataplane import TestCard, make_plan

A, B, C = TestCard("A"), TestCard("B"), TestCard("C")


def test_valid_plan_converts_to_native_slots() -> None:
    plan = plan_to_message(make_plan([A, B, C]), 1)
    check_plan(plan)
    assert len(native_slots(plan)) == 3


def test_empty_plan_and_card_without_paths_are_valid() -> None:
    check_plan(plan_to_message(make_plan([]), 1))
    plan = plan_to_message(make_plan([A]), 1)
    del plan.slots[0].card.paths[:]
    check_plan(plan)


def test_plans_are_ordered_by_sequence() -> None:
    one, two = plan_to_message(make_plan([A]), 1), plan_to_message(make_plan([A, B]), 2)
    assert check_order(one, None, allow_cluster_change=False)
    assert check_order(two, one, allow_cluster_change=False)
    assert not check_order(two, two, allow_cluster_change=False)
    for stale, served in ((one, two), (plan_to_message(make_plan([B]), 2), two)):
        with pytest.raises(StalePlanError):
            check_order(stale, served, allow_cluster_change=True)


def test_sequence_jumps_are_bounded() -> None:
    served = plan_to_message(make_plan([A]), 7)
    check_order(plan_to_message(make_plan([B]), 7 + MAX_SEQUENCE_STEP), served, allow_cluster_change=False)
    for before in (served, None):
        far = plan_to_message(make_plan([B]), 8 + MAX_SEQUENCE_STEP)
        with pytest.raises(InvalidPlanError, match=r"^sequence:"):
            check_order(far, before, allow_cluster_change=True)
    with pytest.raises(InvalidPlanError, match="is more than 9223372036854775808"):
        check_plan(plan_to_message(make_plan([A]), 2**64 - 1))


def test_cluster_change_needs_permission_and_restarts_the_sequence() -> None:
    served = plan_to_message(make_plan([A]), 9)
    other = plan_to_message(make_plan([A], cluster="another"), 1)
    with pytest.raises(StalePlanError, match="allow_cluster_change"):
        check_order(other, served, allow_cluster_change=False)
    assert check_order(other, served, allow_cluster_change=True)


def test_change_lists_serials() -> None:
    served = plan_to_message(make_plan([A, B]), 1)
    plan = plan_to_message(make_plan([A, TestCard("B", routable=False), C]), 2)
    change = change_between(served, plan)
    assert (change.added, change.removed) == (["C"], [])
    assert (change.now_routable, change.now_unroutable) == (["C"], ["B"])
    first = change_between(None, served)
    assert (first.added, first.now_routable, first.now_unroutable) == (["A", "B"], ["A", "B"], [])
    assert change_between(plan, plan_to_message(make_plan([]), 3)).removed == ["A", "B", "C"]
