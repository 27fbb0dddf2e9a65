"""A card's state travels from its owner's observation, through a real answer, into a peer's status."""

from __future__ import annotations

import json
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from akv.v1.dataplane_pb2 import CardStatus
from controlplane.health.assessment import CardHealth, assess
from controlplane.health.card_metrics import CardCollector, Reading
from controlplane.model.alarm_names import PeerAlarm
from controlplane.model.alarms import Alarm
from controlplane.model.nvme import DriveWarning
from controlplane.server.card import DriveState
from controlplane.server.health.alarms import card_reports, list_alarms
from controlplane.server.health.cards import list_cards
from controlplane.server.health.snapshot import CardState, GatewayState, SharingState, Snapshot
from controlplane.server.peers.card_health import HealthReport, judge_card
from controlplane.server.peers.messages import Answer, Failure
from controlplane.server.peers.protocol import read_answer
from controlplane.server.peers.table import Peer
from tests.support.broken_peer import answer_fields

CARD = {"serial": "P", "nqn": "nqn.p", "paths": [{"transport": "tcp", "traddr": "192.0.2.2", "trsvcid": "1"}]}
EMPTY = Snapshot("gpu1", [], None, CardCollector(Reading((), None, 0), 0))
DOWN = Failure(PeerAlarm.DOWN, "no answer", "")
DROPPED = DriveState("/b\udcff", "/b", DriveWarning("/b\udcff", "dropped"), failed=False, in_use=False)


def reported(
    problem: str | None = None, *drives: DriveState, starting: bool = False, part: Any = "card"
) -> dict[str, Any]:
    card = CardState("P", problem, None, drives, part)
    owner = replace(EMPTY, cards=[card], starting=["P"] if starting else [])
    return {serial: json.loads(report.model_dump_json()) for serial, report in card_reports(owner).items()}


def answer_with(health: object) -> Answer | Failure:
    return read_answer(json.dumps(answer_fields(host="gpu2", cards=[CARD], health=health)).encode())


def status(
    health: object, *, age: float = 0, failure: Failure | None = None, fault: str = ""
) -> tuple[CardHealth, str, list[Alarm]]:
    """Return the card, the peer's state and the alarms on a server that has no card of its own."""
    answer = answer_with(health)
    assert isinstance(answer, Answer)
    peer = Peer("192.0.2.2", answer, failure, cards=answer.cards)
    cards = {"P": judge_card(peer, "P", HealthReport(answer.health, 0), age)}
    gateway = GatewayState(cards=[CardStatus(serial="P", active=not fault, fault=fault)])
    snapshot = replace(EMPTY, gateway=gateway, sharing=SharingState([peer], cards=cards))
    alarms = list_alarms(snapshot)
    listed = list_cards(SimpleNamespace(gateway=None, cards=[]), snapshot)  # type: ignore[arg-type]
    _, [card] = assess(alarms, listed)
    return card, listed.peers[0].state, alarms


@pytest.mark.parametrize(
    ("health", "options", "state", "reason", "peer", "alarms"),
    [
        (reported(), {}, "healthy", "", "connected", []),
        (reported(), {"fault": "refused"}, "sick", "refused", "card-unreachable", ["card-unreachable"]),
        (reported("hung"), {}, "sick", "hung", "card-sick", ["card-sick"]),
        (reported("exited"), {"fault": "refused"}, "sick", "exited", "card-sick", ["card-sick"]),
        (reported(None, DROPPED), {}, "healthy", "", "connected", ["drive-unused"]),
        (reported("loading", starting=True), {"fault": "refused"}, "starting", "gpu2", "connecting", []),
        ({}, {}, "starting", "gpu2", "connecting", []),
        (None, {}, "unknown", "earlier release", "connected", ["card-unknown"]),
        (reported(), {"age": 40}, "unknown", "40 s ago", "connected", ["card-unknown"]),
        (reported(), {"age": 8, "failure": DOWN}, "unknown", "8 s ago", "peer-down", ["peer-down"]),
        (reported(), {"failure": DOWN, "fault": "reset"}, "sick", "reset", "peer-down", ["peer-down"]),
        (
            reported("hung"),
            {"age": 40},
            "unknown",
            "ago, when it was sick: hung",
            "connected",
            ["card-unknown"],
        ),
        (reported("not connected", starting=True, part="gateway"), {}, "healthy", "", "connected", []),
        (reported("no list", part="listing"), {}, "unknown", "no list", "connected", ["card-unknown"]),
    ],
)
def test_state_of_a_peers_card(
    health: object, options: dict[str, Any], state: str, reason: str, peer: str, alarms: list[str]
) -> None:
    card, peer_state, listed = status(health, **options)
    assert (card.host, card.state, peer_state) == ("gpu2", state, peer)
    assert reason in card.reason
    assert [alarm.name for alarm in listed if alarm.name != "no-cards"] == alarms
    assert any(alarm.name == "no-cards" for alarm in listed) == (
        state in ("sick", "starting") or "fault" in options
    )


def test_a_report_is_bounded_text() -> None:
    """Threat model: a peer cannot flood or control a terminal, or raise an alarm about this server itself."""
    text = "\x1b[2J\n" * 100_000
    card, _, alarms = status({"P": {"alarms": dict.fromkeys(["card-sick", "starting", "new"], text)}})
    assert [alarm.name for alarm in alarms] == ["no-cards", "card-sick"]
    for shown in (card.reason, alarms[1].text):
        assert shown.isprintable()
        assert len(shown) < 500
    assert isinstance(answer_with({"P": {"alarms": {str(name): "" for name in range(17)}}}), Failure)
    assert isinstance(answer_with({str(serial): {} for serial in range(65)}), Failure)
