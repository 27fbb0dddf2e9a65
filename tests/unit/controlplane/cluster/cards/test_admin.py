"""ListCards and ShowPlan responses built from a snapshot."""

from __future__ import annotations

from dataclasses import replace

import pytest

from controlplane.base.request_errors import InvalidRequest, RequestError
from controlplane.cluster.cards.admin import card_locations, cards_response, check_card_limit, plan_response
from controlplane.cluster.etcd.member_file import Membership
from controlplane.model.card_check import CardCheck
from controlplane.model.cards import (
    CardRecord,
    ClusterConfig,
    ClusterSnapshot,
    Health,
    HealthRecord,
    HostRecord,
    RegistryEntry,
    UnreadableRecord,
)
from controlplane.model.nvme import CardPath
from controlplane.model.slots import LAYOUT_VERSION, fingerprint, plan_slots

MEMBERSHIP = Membership("member", "h1", "http://127.0.0.1:2380", "u-1", "kv-cache", "")
REGISTRY = tuple(RegistryEntry(f"L0P{n}", f"nqn.{n}", "", n + 1) for n in range(9))


def record(number: int, host: str = "h1", state: str = "running") -> CardRecord:
    path = CardPath("tcp", "::1", "4420")
    return CardRecord(host, f"xdp{number}", f"L0P{number}", f"nqn.{number}", "", (path,), state)


def health(number: int, now: Health, last: Health, host: str = "h1") -> HealthRecord:
    return HealthRecord(host, f"xdp{number}", f"L0P{number}", now, last, 1.0, "because")


SNAPSHOT = ClusterSnapshot(
    7,
    None,
    REGISTRY,
    (HostRecord("h1", True, False), HostRecord("h2", False, False)),
    (record(0), record(1), record(2), record(3, state="stopped"), record(4, "h2")),
    (
        health(0, Health.HEALTHY, Health.HEALTHY),
        health(1, Health.SICK, Health.SICK),
        health(2, Health.UNKNOWN, Health.SICK),
    ),
)


def test_plan_explains_unroutable_slots() -> None:
    response = plan_response(MEMBERSHIP, SNAPSHOT, 64)
    plan = plan_slots(REGISTRY, 8)
    assert {slot.slot: slot.xdp_serial for slot in response.slots} == dict(plan.slots)
    assert response.fingerprint == fingerprint(LAYOUT_VERSION, 64, plan.slots)
    assert list(response.surplus_serials) == ["L0P8"]
    slots = {slot.xdp_serial: slot for slot in response.slots}
    assert (slots["L0P0"].routable, slots["L0P0"].reason) == (True, "")
    assert (slots["L0P1"].routable, slots["L0P1"].reason) == (False, "because")
    assert not slots["L0P2"].routable, "unknown falls back to the last known health"
    assert slots["L0P3"].reason == "host h1 reports it as stopped"
    assert slots["L0P4"].reason == "its host h2 is disabled"
    assert slots["L0P5"].reason == "no host lists it"


def test_cards_include_checks_and_unregistered_cards_come_last() -> None:
    checks = [
        CardCheck("h1", "xdp0", "L0P0", "nqn.0", "checked"),
        CardCheck("h1", "xdp1", "OTHER", "nqn.1", "mismatch", "why"),
        CardCheck("h1", "xdp9", "NEW", "nqn.9", "unchecked", "timeout"),
        CardCheck("h2", "xdp8", "GONE", "nqn.8", "mismatch", "of a disabled host"),
    ]
    cards = {card.xdp_serial: card for card in cards_response(MEMBERSHIP, SNAPSHOT, checks).cards}
    assert list(cards)[:9] == [entry.serial for entry in REGISTRY]
    assert list(cards)[9:] == ["NEW", "OTHER"]
    assert (cards["L0P0"].join_seq, cards["L0P0"].places[0].check) == (1, "checked")
    assert cards["L0P0"].places[0].addresses == ["tcp:[::1]:4420"]
    assert cards["L0P1"].places[0].check == "unchecked", "the check is for another serial"
    assert cards["L0P4"].places[0].state == "disabled"
    assert cards["L0P8"].slot == -1
    (rejected,) = cards["OTHER"].places
    assert (rejected.in_use, rejected.check, rejected.check_text) == (False, "mismatch", "why")
    assert (cards["OTHER"].join_seq, cards["OTHER"].slot, cards["OTHER"].nqn) == (0, -1, "nqn.1")


def test_card_is_listed_at_enabled_hosts_only() -> None:
    assert card_locations(SNAPSHOT, "L0P0") == ["h1 xdp0"]
    assert card_locations(SNAPSHOT, "L0P4") == []


def test_card_limit_may_not_take_a_slot() -> None:
    check_card_limit(SNAPSHOT, 8)  # The ninth card has no slot to lose.
    raised = replace(SNAPSHOT, config=ClusterConfig("kv-cache", 1.0, "u-1", 16))
    check_card_limit(raised, 9)
    damaged = replace(raised, unreadable=(UnreadableRecord("registry", name="L9P9"),))
    for snapshot, limit in ((raised, 8), (damaged, 9)):
        with pytest.raises(RequestError, match="retire 1 first"):
            check_card_limit(snapshot, limit)
    for limit in (0, 7, 65):
        with pytest.raises(InvalidRequest):
            check_card_limit(raised, limit)
