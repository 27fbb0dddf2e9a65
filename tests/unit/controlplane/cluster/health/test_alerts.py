"""AlertTracker reports each alert once when raised and once when resolved."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from controlplane.cluster.health.updater import AlertTracker

A, B = ("loss", "L0P0"), ("witness", "w1")


def transitions(cycles: list[set[tuple[str, str]]], resolve_after: int = 3) -> list[str]:
    """Return one string per cycle, with +name for raised and -name for resolved alerts."""
    tracker = AlertTracker(resolve_after)
    lines = []
    for active in cycles:
        changes = tracker.update(dict.fromkeys(active, "why"))
        parts = [f"+{alert[0]}" for alert in sorted(changes.raised)] + [
            f"-{alert[0]}" for alert in changes.resolved
        ]
        lines.append("".join(parts))
    return lines


def test_alert_resolves_after_quiet_cycles() -> None:
    assert transitions([{A}, {A}, set(), set(), set(), set(), {A}]) == [
        "+loss",
        "",
        "",
        "",
        "-loss",
        "",
        "+loss",
    ]


def test_intermittent_alert_is_raised_once() -> None:
    assert transitions([{A}, set(), {A}, set(), set(), {A}, set()]) == ["+loss", *[""] * 6]


def test_incomplete_cycle_resolves_nothing() -> None:
    tracker = AlertTracker(1)
    assert tracker.update({A: "why"}).raised
    assert not tracker.update({B: "no metrics"}, incomplete=True).resolved
    assert set(tracker.update({}).resolved) == {A, B}


def test_alerts_are_independent() -> None:
    assert transitions([{A, B}, {B}, {B}, {B}]) == ["+loss+witness", "", "", "-loss"]


@given(st.lists(st.sets(st.sampled_from([A, B])), max_size=60), st.integers(1, 5))
def test_raised_and_resolved_alternate(cycles: list[set[tuple[str, str]]], resolve_after: int) -> None:
    tracker = AlertTracker(resolve_after)
    raised: set[tuple[str, str]] = set()
    for active in cycles:
        changes = tracker.update(dict.fromkeys(active, "why"))
        assert not raised & set(changes.raised)
        assert set(changes.resolved) <= raised - active
        raised = (raised | set(changes.raised)) - set(changes.resolved)
        assert active <= raised
