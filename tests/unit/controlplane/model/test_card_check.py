"""Serial verification and event deduplication."""

from __future__ import annotations

from dataclasses import replace

from controlplane.model.card_check import IdentifyResult, find_serial_conflict, verify_serial
from controlplane.model.cards import CardRecord
from controlplane.model.events import EVENTS_KEPT, EventDeduplicator, EventDetails
from controlplane.model.nvme import CardPath

ONE, TWO = CardPath("tcp", "127.0.0.1", "4420"), CardPath("tcp", "127.0.0.2", "4420")
CARD = CardRecord("h1", "xdp0", "L0P0", "nqn.x", "", (ONE, TWO))
RIGHT, WRONG = IdentifyResult("L0P0", True, ("ns",)), IdentifyResult("HW1")
SILENT = IdentifyResult(error="connection refused")


def test_matching_serial_is_checked() -> None:
    verdict = verify_serial(CARD, {ONE: RIGHT, TWO: RIGHT})
    assert (verdict.check.state, verdict.check.text, verdict.usable) == ("checked", "", (ONE, TWO))


def test_silent_path_stays_usable() -> None:
    verdict = verify_serial(CARD, {ONE: RIGHT, TWO: SILENT})
    assert (verdict.check.state, verdict.usable) == ("checked", (ONE, TWO))


def test_mismatch_suggests_an_override() -> None:
    verdict = verify_serial(CARD, {ONE: WRONG, TWO: SILENT})
    assert (verdict.check.state, verdict.usable) == ("mismatch", ())
    assert "AWC_XDP_SERIALS=xdp0:HW1" in verdict.check.text


def test_mismatch_disables_only_that_path() -> None:
    verdict = verify_serial(CARD, {ONE: WRONG, TWO: RIGHT})
    assert (verdict.check.state, verdict.usable) == ("mismatch", (TWO,))
    assert "that address is not used" in verdict.check.text


def test_unresponsive_card_is_unchecked() -> None:
    verdict = verify_serial(CARD, {ONE: SILENT, TWO: SILENT})
    assert (verdict.check.state, verdict.usable) == ("unchecked", (ONE, TWO))
    assert "connection refused" in verdict.check.text
    assert "in progress" in verify_serial(CARD, {}).check.text
    assert "not running" in verify_serial(replace(CARD, state="stopped"), {}).check.text
    assert "no address" in verify_serial(replace(CARD, paths=()), {}).check.text


def test_serial_conflict_needs_proof() -> None:
    other = replace(CARD, host="h2", device="xdp3")
    assert find_serial_conflict(CARD, RIGHT, other, RIGHT) is None
    assert "h2 xdp3" in (
        find_serial_conflict(CARD, RIGHT, other, replace(RIGHT, namespaces=("other",))) or ""
    )
    assert "another card" in (
        find_serial_conflict(CARD, RIGHT, other, replace(RIGHT, multi_controller=False)) or ""
    )
    assert find_serial_conflict(CARD, RIGHT, other, None) is None, (
        "a card that moved leaves a record without a card"
    )
    assert (
        find_serial_conflict(CARD, RIGHT, other, SILENT)
        == find_serial_conflict(CARD, None, other, RIGHT)
        is None
    )


def test_repeated_event_is_suppressed() -> None:
    deduplicator = EventDeduplicator()
    sick, healthy = (
        EventDetails("health", "L0P0", "is sick", 1.0),
        EventDetails("health", "L0P0", "is healthy", 2.0),
    )
    assert [deduplicator.is_new(n) for n in (sick, sick, healthy, sick)] == [True, False, True, True]
    assert deduplicator.is_new(replace(sick, kind="alarm"))
    for number in range(EVENTS_KEPT):
        assert deduplicator.is_new(EventDetails("card", f"C{number}", "x", 0.0))
    assert deduplicator.is_new(sick), "the memory is bounded"
