"""The etcd writes that `plan_cards` derives from the card CLI's list."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from controlplane.cluster.cards.discovery import plan_cards, to_record
from controlplane.health.card_cli import ListedCard
from controlplane.model.card_check import CardCheck, CheckState, SerialVerdict
from controlplane.model.cards import CardRecord, RegistryEntry
from controlplane.model.nvme import CardPath

NQN = "nqn.2020-01.x:"
ZERO = CardRecord("h1", "xdp0", "L0P0", NQN + "0", "u0", (CardPath("tcp", "127.0.0.1", "4420"),))
ONE = replace(ZERO, device="xdp1", xdp_serial="L0P1", nqn=NQN + "1", uuid="u1")
KNOWN = [RegistryEntry("L0P0", NQN + "0", "u0", 1), RegistryEntry("L0P1", NQN + "1", "u1", 2)]


def test_override_wins_over_the_cli() -> None:
    listed = ListedCard("xdp0", "HW1", NQN + "0", "u0", "running", (CardPath("tcp", "127.0.0.1", "4420"),))
    assert to_record("h1", listed, {"xdp0": "L0P0"}) == ZERO
    assert to_record("h1", listed, {}).xdp_serial == "HW1"


def test_nothing_is_written_when_nothing_changed() -> None:
    changes = plan_cards("h1", [ZERO, ONE], [ZERO, ONE], KNOWN)
    assert (changes.put, changes.delete, changes.register, changes.errors) == ((), (), (), ())


def test_new_card_is_registered_and_written() -> None:
    changes = plan_cards("h1", [ZERO, ONE], [ZERO], KNOWN[:1])
    assert (changes.put, changes.register) == ((ONE,), (ONE,))


def test_only_this_hosts_unlisted_devices_are_deleted() -> None:
    foreign = replace(ONE, host="h2")
    changes = plan_cards("h1", [], [ZERO, foreign], KNOWN)
    assert changes.delete == ("xdp0",)


def test_card_under_a_new_device_name_moves() -> None:
    moved = replace(ZERO, device="xdp7")
    changes = plan_cards("h1", [moved], [ZERO], KNOWN)
    assert (changes.put, changes.delete, changes.register) == ((moved,), ("xdp0",), ())


def test_stopped_card_stays_with_its_state() -> None:
    stopped = replace(ZERO, state="stopped", paths=())
    changes = plan_cards("h1", [stopped], [ZERO], KNOWN)
    assert (changes.put, changes.delete) == ((stopped,), ())


def test_duplicate_serial_keeps_the_running_card() -> None:
    duplicate = replace(ZERO, device="xdp9")
    changes = plan_cards("h1", [replace(ZERO, state="stopped"), duplicate], [], KNOWN)
    assert changes.put == (duplicate,)
    assert "both have serial L0P0" in changes.errors[0]


def test_registered_serial_with_another_identity_is_an_error_and_changes_nothing() -> None:
    impostor = replace(ZERO, nqn=NQN + "other")
    changes = plan_cards("h1", [impostor], [ZERO], KNOWN)
    assert (changes.put, changes.delete, changes.register) == ((), (), ())
    assert "another NQN" in changes.errors[0]


def test_unreadable_record_is_repaired_or_removed() -> None:
    assert plan_cards("h1", [ZERO], [], KNOWN, frozenset({"xdp0"})).put == (ZERO,)
    assert plan_cards("h1", [], [], KNOWN, frozenset({"xdp0"})).delete == ("xdp0",)


def verifier(state: CheckState, usable: tuple[CardPath, ...] = ()) -> Callable[[CardRecord], SerialVerdict]:
    def verify(record: CardRecord) -> SerialVerdict:
        check = CardCheck(record.host, record.device, record.xdp_serial, record.nqn, state, "why")
        return SerialVerdict(check, usable)

    return verify


def test_registered_nqn_with_another_serial_is_an_error_and_changes_nothing() -> None:
    wrong = replace(ZERO, xdp_serial="HW1")
    changes = plan_cards("h1", [wrong], [ZERO], KNOWN)
    assert (changes.put, changes.delete, changes.register) == ((), (), ())
    assert "clustercli cards forget L0P0" in changes.errors[0]
    assert changes.checks[0].state == "duplicate"


def test_mismatched_serial_is_not_written_and_is_withdrawn() -> None:
    changes = plan_cards("h1", [ZERO], [], [], verify=verifier("mismatch"))
    assert (changes.put, changes.delete, changes.register) == ((), (), ())
    assert changes.errors == ("xdp0: why",)
    assert plan_cards("h1", [ZERO], [ZERO], KNOWN, verify=verifier("mismatch")).delete == ("xdp0",)
    before = replace(ZERO, xdp_serial="OTHER", nqn="nqn.other")
    assert plan_cards("h1", [ZERO], [before], [], verify=verifier("mismatch")).delete == ()


def test_path_to_a_different_card_is_dropped() -> None:
    second = CardPath("tcp", "127.0.0.2", "4420")
    both = replace(ZERO, paths=(*ZERO.paths, second))
    changes = plan_cards("h1", [both], [], KNOWN, verify=verifier("mismatch", (second,)))
    assert changes.put == (replace(ZERO, paths=(second,)),)


def test_unverified_new_card_waits_for_the_grace_period() -> None:
    unresponsive = verifier("unchecked", ZERO.paths)
    new = plan_cards("h1", [ZERO], [], [], verify=unresponsive, may_register=lambda _: False)
    assert (new.put, new.register, new.errors) == ((), (), ())
    known = plan_cards("h1", [ZERO], [], KNOWN, verify=unresponsive, may_register=lambda _: False)
    assert known.put == (ZERO,)
    late = plan_cards("h1", [ZERO], [], [], verify=unresponsive, may_register=lambda _: True)
    assert (late.put, late.register) == ((ZERO,), (ZERO,))


def test_duplicate_on_another_host_keeps_the_first_record() -> None:
    late = plan_cards("h1", [ZERO], [], KNOWN, verify=verifier("duplicate", ZERO.paths))
    assert (late.put, late.register) == ((), ())
    assert late.errors == ("xdp0: why",)
    first = plan_cards("h1", [ZERO], [ZERO], KNOWN, verify=verifier("duplicate", ZERO.paths))
    assert (first.put, first.delete) == ((), ())
