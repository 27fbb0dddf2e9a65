"""The alarms, log lines and metrics that follow from a server's state."""

from __future__ import annotations

from dataclasses import replace

import pytest
from prometheus_client.parser import text_string_to_metric_families
from structlog.testing import capture_logs

from akv.v1.dataplane_pb2 import CardStatus
from controlplane.health.card_metrics import CardCollector, Reading
from controlplane.model.alarm_names import PeerAlarm
from controlplane.model.alarms import Alarm
from controlplane.model.nvme import CardPath, DriveWarning
from controlplane.server.card import DriveState
from controlplane.server.health.alarms import list_alarms
from controlplane.server.health.metrics import render_metrics
from controlplane.server.health.monitor import AlarmLog
from controlplane.server.health.peers import peer_state
from controlplane.server.health.snapshot import CardState, GatewayState, SharingState, Snapshot
from controlplane.server.peers.messages import Failure, PeerCard
from controlplane.server.peers.table import Peer

SERVING = CardState("A", None, None, [])
SICK = CardState(
    "B", "drive failed: /b: stalled", None, [DriveState("/b", "/b", None, failed=True, in_use=True)]
)


def snapshot(cards: list[CardState], gateway: GatewayState | None) -> Snapshot:
    return Snapshot("host", cards, gateway, CardCollector(Reading((), None, 0), 0))


def connected(*serials: str, active: bool = True, fault: str = "") -> GatewayState:
    return GatewayState(cards=[CardStatus(serial=serial, active=active, fault=fault) for serial in serials])


@pytest.mark.parametrize(
    ("cards", "gateway", "expected"),
    [
        ([SERVING], connected("A"), []),
        ([SERVING], connected("A", fault="timeout"), []),
        ([SERVING], connected("A", fault="slow"), ["card-slow"]),
        ([SERVING, SICK], connected("A", "B"), ["card-sick"]),
        ([SICK], connected("B", fault="slow"), ["no-cards", "card-sick"]),
        ([SERVING], GatewayState({"akv-dataplane": "exited"}), ["gateway-down"]),
        ([], GatewayState({"akv-dataplane": "exited"}), ["gateway-down"]),
        ([SERVING], None, []),
        ([SICK], None, ["no-cards", "card-sick"]),
        ([], connected("REMOTE"), []),
        ([], connected("REMOTE", active=False, fault="timeout"), ["no-cards", "card-unreachable"]),
    ],
)
def test_alarms_and_readiness(
    cards: list[CardState], gateway: GatewayState | None, expected: list[str]
) -> None:
    state = snapshot(cards, gateway)
    assert [alarm.name for alarm in list_alarms(state)] == expected
    assert state.is_serving == {"no-cards", "gateway-down"}.isdisjoint(expected)


@pytest.mark.parametrize(
    ("starting", "expected"),
    [
        (["akv-dataplane", "B"], ["starting"]),
        (["akv-dataplane"], ["card-sick", "starting"]),
        (["B"], ["gateway-down", "starting"]),
        ([], ["gateway-down", "no-cards", "card-sick"]),
    ],
)
def test_a_start_replaces_only_the_alarms_that_it_explains(starting: list[str], expected: list[str]) -> None:
    state = replace(snapshot([SICK], GatewayState({"akv-dataplane": "no answer"})), starting=starting)
    assert [alarm.name for alarm in list_alarms(state)] == expected
    assert not state.is_ready


def test_each_dropped_drive_has_one_series() -> None:
    names = ["/dev/nvme1n1", '/mnt/a "quoted" name']
    drives = [
        DriveState(name, name, DriveWarning(name, "dropped"), failed=False, in_use=False) for name in names
    ]
    state = snapshot([CardState("A", None, None, drives)], connected("A"))
    text = render_metrics(state, 2 * list_alarms(state), "degraded")
    families = {family.name: family.samples for family in text_string_to_metric_families(text)}
    assert [sample.labels["subject"] for sample in families["akv_alarm"]] == names
    assert [sample.labels["state"] for sample in families["akv_drive_state"]] == ["unused", "unused"]
    assert families["akv_card_used_bytes"] == []


def test_card_that_cannot_erase_and_an_unused_drive_have_alarms() -> None:
    stats = {"age": {"limit_ms": 1000, "served_ms": 900, "oldest_ms": 2000, "erase_errno": 5}}
    state = replace(snapshot([CardState("A", None, stats, [])], connected("A")), unexpired_drives=["/old"])
    assert [alarm.name for alarm in list_alarms(state)] == ["erase-overdue", "unexpired-drive"]


def test_alarm_is_logged_once_per_cause() -> None:
    texts = ["timeout", "/mnt/1: stalled for 10 s", "/mnt/1: stalled for 12.5 s", "/mnt/2: stalled for 10 s"]
    alarm_log = AlarmLog()
    with capture_logs() as lines:
        for now, text in enumerate(texts):
            alarm_log.update([Alarm("warning", "card-sick", "A", text, "")], now)
        alarm_log.update([], 60)
        alarm_log.update([], 62)
    assert [(line["event"], line.get("reason")) for line in lines] == [
        ("Alarm started", texts[0]),
        ("Alarm changed", texts[1]),
        ("Alarm changed", texts[3]),
        ("Alarm ended", None),
    ]
    assert lines[-1]["duration_s"] == 60


PEER = Peer(
    "192.0.2.2",
    cards=(PeerCard(serial="P", nqn="nqn.p", paths=frozenset([CardPath("tcp", "192.0.2.2", "4420")])),),
)


@pytest.mark.parametrize(
    ("peer", "fault", "expected"),
    [
        (PEER, "", []),
        (PEER, "slow", ["peer-slow"]),
        (PEER, "connect-failed", ["card-unreachable"]),
        (replace(PEER, failure=Failure(PeerAlarm.WRONG_SECRET, "", "")), "auth-failed", ["wrong-secret"]),
        (replace(PEER, excess_clears=100), "", ["clears-refused"]),
        (replace(PEER, duplicates=("A",)), "", ["duplicate-serial"]),
        (replace(PEER, without_slot=("Q",)), "", ["card-without-slot"]),
    ],
)
def test_a_peer_has_one_alarm_for_each_cause(peer: Peer, fault: str, expected: list[str]) -> None:
    is_active = fault in ("", "slow")
    cards = [CardStatus(serial="A", active=True), CardStatus(serial="P", active=is_active, fault=fault)]
    state = replace(snapshot([SERVING], GatewayState(cards=cards)), sharing=SharingState([peer]))
    assert [alarm.name for alarm in list_alarms(state)] == expected
    assert [peer_state(peer, SharingState([peer]), cards)] == (expected or ["connected"])
    assert state.is_ready


def test_readiness_does_not_depend_on_peers() -> None:
    assert not replace(snapshot([SICK], connected("P")), sharing=SharingState([PEER])).is_ready
    assert replace(snapshot([], connected()), sharing=SharingState([])).is_ready
