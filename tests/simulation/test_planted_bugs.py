"""The simulator finds bugs: each is planted in the source of the real rules, and must break an invariant."""

from __future__ import annotations

import inspect
from types import FunctionType
from typing import Any

import pytest

from controlplane.cluster.decision import decide, fencing, leadership, local_member, nospace
from controlplane.cluster.membership import planner
from tests.simulation.history import HistoryFailed, run_history

# A function, a part of its source, and the replacement.
Edit = tuple[Any, str, str]

BUGS: dict[str, tuple[str, list[Edit]]] = {
    "a leader trusts its victory after its lease has expired": (
        "second-leader",
        [
            (leadership.elect, "standby or _reason_lost(cycle)", "standby"),
            (leadership.elect, " and view.leader is not None and view.leader.term == number", ""),
        ],
    ),
    "a removal does not count the responsive voters": (
        "quorum-lost",
        [(planner._remove, "not removal_keeps_quorum(view.members, member.member_id)", "False")],
    ),
    "unusable data is archived before a quorum has admitted the host": (
        "last-copy",
        [
            (
                local_member._take_next_step,
                "_request_member(cycle, membership, problem)",
                "cycle.start(ArchiveData(membership)) if disk.has_data else "
                "_request_member(cycle, membership, problem)",
            )
        ],
    ),
    "a failed card CLI counts as an empty list": (
        "card-removed",
        [(decide._publish_cards, "isinstance(listing.result, tuple) else None", "listing.result else ()")],
    ),
    "a member that lost its data is started again": (
        "empty-voter",
        [(local_member._reason_to_replace, "and not disk.has_data", "and False")],
    ),
    "hosts ignore a newer epoch": (
        "no-convergence",
        [(fencing.follow_newest_epoch, "other.epoch > known.epoch", "False")],
    ),
    "a full learner is never defragmented": (
        "no-convergence",
        [(nospace.recover, "status.learner and _too_large(cycle, status.db_size)", "False")],
    ),
}


def plant(monkeypatch: pytest.MonkeyPatch, edits: list[Edit]) -> None:
    sources = {function: inspect.getsource(function) for function, _, _ in edits}
    for function, old, new in edits:
        assert old in sources[function], f"{function.__name__} has changed: update the planted bug"
        sources[function] = sources[function].replace(old, new)
    for function, source in sources.items():
        defined: dict[str, FunctionType] = {}
        exec(source, function.__globals__, defined)
        monkeypatch.setattr(function, "__code__", defined[function.__name__].__code__)


@pytest.mark.parametrize("bug", BUGS)
def test_planted_bug_is_found(bug: str, monkeypatch: pytest.MonkeyPatch) -> None:
    invariant, edits = BUGS[bug]
    plant(monkeypatch, edits)
    for seed in range(1000):
        try:
            run_history(seed, 12)
        except HistoryFailed as failure:
            if failure.name == invariant:
                return
    pytest.fail(f"no history broke {invariant}")
