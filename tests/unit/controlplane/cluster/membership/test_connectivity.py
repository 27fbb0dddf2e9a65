"""Fault tolerance and promotion under partial peer connectivity."""

from __future__ import annotations

from dataclasses import replace
from itertools import permutations

import pytest

from controlplane.cluster.membership.connectivity import link_problem, tolerated_failures
from controlplane.cluster.membership.planner import (
    Hold,
    JoinRequest,
    MemberView,
    QuorumView,
    Remove,
    plan_step,
)
from controlplane.etcd.host_reports import HostReport
from controlplane.etcd.membership import Member


def reports(count: int, blocked: set[tuple[int, int]]) -> dict[int, HostReport]:
    """Return complete reports of members 0 to `count` - 1. `blocked` holds (source, target) pairs."""
    return {
        source: HostReport(
            f"h{source}",
            source,
            reachable=tuple(target for target in range(count) if (source, target) not in blocked),
            unreachable=tuple(target for target in range(count) if (source, target) in blocked),
        )
        for source in range(count)
    }


@pytest.mark.parametrize(
    ("voters", "live", "blocked", "expected"),
    [
        *((voters, voters, set(), (voters - 1) // 2) for voters in range(1, 8)),
        (3, 2, set(), 0),
        (3, 1, set(), 0),
        (5, 4, set(), 1),
        (3, 3, {(0, 1), (2, 1)}, 1),
        (3, 3, {(1, 2), (2, 1)}, 0),
        (5, 5, {(1, 2), (2, 1)}, 2),
        (5, 5, set(permutations((2, 3, 4), 2)), 1),
    ],
)
def test_tolerated_failures(voters: int, live: int, blocked: set[tuple[int, int]], expected: int) -> None:
    assert tolerated_failures(voters, range(live), reports(voters, blocked)) == expected


def test_learner_needs_every_link_confirmed_in_both_directions() -> None:
    learner, *voters = (Member(n, f"h{n}", (f"url{n}",), (), learner=n == 0) for n in range(3))
    for link in permutations(range(3), 2):
        assert (link_problem(learner, voters, reports(3, {link})) is not None) == (learner.id in link)
    for silent in range(3):
        incomplete = reports(3, set())
        del incomplete[silent]
        assert link_problem(learner, voters, incomplete) is not None


def test_overdue_unreachable_learner_is_removed_only_for_another_host() -> None:
    voter = MemberView(1, "h1", "url1", learner=False, responsive=True)
    learner = MemberView(2, "h2", "url2", True, True, caught_up=True, overdue=True, link_problem="blocked")
    view = QuorumView((voter, learner), {"url1": "h1", "url2": "h2"}, frozenset({"h1", "h2", "h3"}))
    assert isinstance(plan_step(view), Hold)
    step = plan_step(replace(view, joins=(JoinRequest("h3", "url3"),)))
    assert step == Remove(2, "h2", "url2", "blocked", withdraws_join=True)
