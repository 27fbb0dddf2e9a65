"""The leader's table of gateway reports: sums, expiry, limits and completeness."""

from __future__ import annotations

import re
from contextlib import suppress
from string import ascii_lowercase
from typing import Any
from uuid import UUID

import pytest

from akv.v1 import cache_pb2 as pb
from controlplane.base.request_errors import InvalidRequest, ResourceExhausted
from controlplane.health import report_table
from controlplane.health.gateway_alarms import gateway_alarms
from controlplane.health.report_table import ReportTable
from controlplane.model.namespaces import CARD_FAULTS, REPORT_TTL_SECONDS, REPORT_WARMUP_SECONDS
from tests.support.paths import REPO_ROOT
from tests.support.simulated_cluster import SimulatedCluster


def report(number: int, **fields: Any) -> pb.ReportGatewayRequest:
    version = pb.Version(release="0.1.0", commit="0123abc")
    return pb.ReportGatewayRequest(
        **{"control_version": version, "gateway_id": str(UUID(int=number)), **fields}
    )


def test_sums_the_latest_report_of_each_gateway() -> None:
    table, progress = ReportTable(0.0), pb.DrainProgress(blocks_moved=5, copies_pending=2, copies_failed=1)
    table.add("pod", report(1, namespaces={"old": ""}, card_faults={"C": "hung"}), 0.0)
    table.add("pod", report(1, namespaces={"a": "7" * 32}, draining_serials=["A"], progress=progress), 1.0)
    table.add("pod", report(2, namespaces={"a": "3" * 32}, card_faults={"B": "hung"}), 1.0)
    table.add("pod", report(3, draining_serials=["A"], progress=progress, card_faults={"B": "hung"}), 1.0)
    total = pb.DrainProgress(blocks_moved=10, copies_pending=4, copies_failed=2)
    assert table.summary(REPORT_WARMUP_SECONDS) == pb.ReportSummary(
        gateways=3,
        busy_gateways=3,
        complete=True,
        gateways_with_clients=2,
        namespaces={"a": pb.NamespaceSummary(gateways={"7" * 32: 1, "3" * 32: 1})},
        drains={"A": pb.DrainSummary(gateways=2, gateways_with_clients=1, progress=total)},
        card_faults={"B": pb.CardFaultSummary(gateways={"hung": 2})},
    )


def test_memory_tier_is_listed_unless_it_is_unknown_or_malformed() -> None:
    table = ReportTable(0.0)
    tier = pb.MemoryTier(size_bytes=8, used_bytes=3)
    table.add("pod", report(1, memory_tier=tier), 0.0)
    table.add("pod", report(2), 0.0)
    with pytest.raises(InvalidRequest, match="memory_tier"):
        table.add("pod", report(3, memory_tier=pb.MemoryTier(off_reason="two\nlines")), 0.0)
    current, earlier = table.traffic(0.0).gateways
    assert current.memory_tier == tier
    assert not earlier.HasField("memory_tier")


def test_card_faults_are_warnings_about_registered_cards() -> None:
    table = ReportTable(0.0)
    table.add("pod", report(0, card_faults={"L0P0": "slow", "L0P1": "connection-limit"}), 0.0)
    table.add("pod", report(1, card_faults={"L0P0": "slow", "L0P1": "hung"}), 0.0)
    for number, letter in enumerate(ascii_lowercase):
        table.add("liar", report(number, card_faults={"L0P2": letter, f"X{number}": "hung"}), 0.0)
    table.add("pod", report(2, card_faults={"L0P2": "hung"}), 0.0)
    faults = {serial: summary.gateways for serial, summary in table.summary(0.0).card_faults.items()}
    slow, limited, slandered = gateway_alarms(
        (entry.serial for entry in SimulatedCluster.of(3).snapshot().registry), faults
    )
    assert (slow.name, slow.subject, slow.text) == (
        "card-slow",
        "L0P0",
        "gateways that find the card slow: 2",
    )
    assert limited.text == "gateways that cannot use the card: 1 (connection-limit), 1 (hung)"
    assert "--max-connections" in limited.remedy
    assert slandered.text == "gateways that cannot use the card: 1 (hung), 26 (other)"
    assert {alarm.severity for alarm in (slow, limited, slandered)} == {"warning"}


def test_a_saturated_card_is_named_until_its_gateways_stop_reporting_it() -> None:
    table = ReportTable(0.0)
    for reported, expected in ({"L0P1": "saturated"}, [("card-saturated", "L0P1")]), ({}, []):
        table.add("pod", report(0, card_faults=reported), 0.0)
        faults = {serial: summary.gateways for serial, summary in table.summary(0.0).card_faults.items()}
        alarms = gateway_alarms(
            (entry.serial for entry in SimulatedCluster.of(3).snapshot().registry), faults
        )
        assert [(alarm.name, alarm.subject) for alarm in alarms] == expected


def test_the_known_faults_are_those_of_the_dataplane() -> None:
    source = (REPO_ROOT / "dataplane/core/card/card_status.cpp").read_text()
    assert set(re.findall(r'case CardFault::\w+:\s+return "(.+)";', source)) == CARD_FAULTS


def test_incomplete_until_every_gateway_had_time_to_report() -> None:
    table = ReportTable(100.0)
    table.add("pod", report(1, card_faults={"A": "hung"}), 100.0)
    early = table.summary(99.0 + REPORT_WARMUP_SECONDS)
    assert (early.complete, dict(early.card_faults["A"].gateways)) == (False, {"hung": 1})
    assert table.summary(100.0 + REPORT_WARMUP_SECONDS).complete


def test_a_report_expires_unless_it_is_repeated() -> None:
    table = ReportTable(0.0)
    for number, now in ((1, 0.0), (2, 1.0), (1, 2.0)):
        table.add("pod", report(number, namespaces={str(number): ""}), now)
    listed = [set(table.summary(REPORT_TTL_SECONDS + age).namespaces) for age in (0.5, 1.5, 2.5)]
    assert listed == [{"1", "2"}, {"1"}, set()]


@pytest.mark.parametrize("limit", ["MAX_GATEWAYS", "MAX_NAMESPACE_ENTRIES", "MAX_SUBJECTS"])
def test_a_certificate_over_its_quota_affects_only_itself(
    monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    monkeypatch.setattr(report_table, limit, 2)
    table = ReportTable(-1000.0)
    for number in (1, 2, 1, 2):
        table.add("pod", report(number, namespaces={str(number): ""}), 0.0)
    assert not table.summary(0.0).over_quota
    with pytest.raises(ResourceExhausted):
        table.add("pod", report(3, namespaces={"3": ""}), 0.0)
    table.add("other", report(4, namespaces={"4": ""}), 0.0)
    summary = table.summary(1.0)
    assert (summary.complete, list(summary.over_quota)) == (True, ["pod"])
    assert set(summary.namespaces) == set("124")
    table.add("pod", report(3, namespaces={"3": ""}), REPORT_TTL_SECONDS)
    summary = table.summary(REPORT_TTL_SECONDS)
    assert (list(summary.over_quota), summary.gateways_with_clients) == ([], 1)


def test_invented_names_and_serials_cannot_inflate_the_summary() -> None:
    table = ReportTable(0.0)
    for number in range(1000):
        names = {f"{number}-{index}".ljust(128, "x"): "" for index in range(1024 if number < 3 else 0)}
        serials = [f"{number}-{index}" for index in range(8)]
        with suppress(ResourceExhausted):
            table.add("pod", report(number, namespaces=names, draining_serials=serials), 0.0)
    summary = table.summary(0.0)
    assert len(summary.namespaces) + len(summary.drains) == report_table.MAX_SUBJECTS
    assert summary.ByteSize() < 1 << 20
    assert not table.summary(0.0, cards_only=True).namespaces


def test_two_thousand_gateways_can_share_a_certificate() -> None:
    table = ReportTable(0.0)
    for number in range(2000):
        table.add("pod", report(number, namespaces=dict.fromkeys([f"own-{number}", *"abcdefghij"], "")), 0.0)
    assert table.summary(0.0).gateways_with_clients == 2000


def test_a_certificate_cannot_replace_the_report_of_another_and_loses_its_own_when_revoked() -> None:
    table = ReportTable(0.0)
    table.add("pod", report(1, namespaces={"a": ""}), 0.0)
    table.add("thief", report(1, namespaces={"b": ""}), 0.0)
    assert set(table.summary(0.0).namespaces) == {"a", "b"}
    assert set(table.summary(0.0, {"thief"}).namespaces) == {"a"}


@pytest.mark.parametrize(
    "fields",
    [
        {"gateway_id": "gateway-1"},
        {"namespaces": {"": ""}},
        {"namespaces": {"a" * 200: ""}},
        {"namespaces": dict.fromkeys(map(str, range(1025)), "")},
        {"draining_serials": list(map(str, range(65)))},
        {"card_faults": {"s" * 21: "hung"}},
        {"card_faults": {"A": "run clustercli recover"}},
        {"card_faults": dict.fromkeys(map(str, range(65)), "hung")},
        {"progress": pb.DrainProgress(blocks_moved=2**63)},
        {"hostname": "h" * 65},
        {"status_age_seconds": float("nan")},
    ],
)
def test_malformed_reports_are_refused(fields: dict[str, Any]) -> None:
    table = ReportTable(0.0)
    with pytest.raises(InvalidRequest):
        table.add("pod", report(1, **fields), 0.0)
    assert table.summary(0.0) == pb.ReportSummary()


def test_a_card_that_fails_authentication_may_be_an_impostor() -> None:
    [alarm] = gateway_alarms(["L0P0"], {"L0P0": {"auth-failed": 2}})
    assert (alarm.name, alarm.subject) == ("card-unreachable", "L0P0")
    assert "auth-failed" in alarm.text
    assert "dhchap_secret_file" in alarm.remedy
    assert "AWC_INSECURE_SKIP_VERIFY" in alarm.remedy
