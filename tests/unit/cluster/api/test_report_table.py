"""The leader's table of gateway reports: sums, expiry, limits and completeness."""

from __future__ import annotations

from typing import Any
from uuid import UUID

import pytest
from akv.v1 import cache_pb2 as pb

from controlplane.base.request_errors import InvalidRequest, ResourceExhausted
from controlplane.cluster.api import report_table
from controlplane.cluster.api.report_table import ReportTable
from controlplane.model.namespaces import REPORT_TTL_SECONDS, REPORT_WARMUP_SECONDS


def report(number: int, **fields: Any) -> pb.ReportGatewayRequest:
    return pb.ReportGatewayRequest(**{"gateway_id": str(UUID(int=number)), **fields})


def test_sums_the_latest_report_of_each_gateway() -> None:
    table, progress = ReportTable(0.0), pb.DrainProgress(blocks_moved=5, copies_pending=2, copies_failed=1)
    table.add(report(1, namespaces={"old": 0}, unreachable_serials=["C"]), 0.0)
    table.add(report(1, namespaces={"a": 7}, draining_serials=["A"], progress=progress), 1.0)
    table.add(report(2, namespaces={"a": 3}, unreachable_serials=["B"]), 1.0)
    table.add(report(3, draining_serials=["A"], progress=progress, unreachable_serials=["B"]), 1.0)
    total = pb.DrainProgress(blocks_moved=10, copies_pending=4, copies_failed=2)
    assert table.summary(REPORT_WARMUP_SECONDS) == pb.ReportSummary(
        complete=True,
        gateways_with_clients=2,
        namespaces={"a": pb.NamespaceSummary(gateways={7: 1, 3: 1})},
        drains={"A": pb.DrainSummary(gateways=2, gateways_with_clients=1, progress=total)},
        unreachable_serials={"B": 2},
    )


def test_incomplete_until_every_gateway_had_time_to_report() -> None:
    table = ReportTable(100.0)
    table.add(report(1, unreachable_serials=["A"]), 100.0)
    early = table.summary(99.0 + REPORT_WARMUP_SECONDS)
    assert (early.complete, dict(early.unreachable_serials)) == (False, {"A": 1})
    assert table.summary(100.0 + REPORT_WARMUP_SECONDS).complete


def test_a_report_expires_unless_it_is_repeated() -> None:
    table = ReportTable(0.0)
    for number, now in ((1, 0.0), (2, 1.0), (1, 2.0)):
        table.add(report(number, namespaces={str(number): 0}), now)
    listed = [set(table.summary(REPORT_TTL_SECONDS + age).namespaces) for age in (0.5, 1.5, 2.5)]
    assert listed == [{"1", "2"}, {"1"}, set()]


@pytest.mark.parametrize("limit", ["MAX_GATEWAYS", "MAX_NAMESPACE_ENTRIES"])
def test_a_full_table_refuses_new_gateways_and_is_incomplete(
    monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    monkeypatch.setattr(report_table, limit, 2)
    table = ReportTable(-1000.0)
    for number in (1, 2, 1, 2):
        table.add(report(number, namespaces={"a": 0}), 0.0)
    assert table.summary(0.0).complete
    with pytest.raises(ResourceExhausted):
        table.add(report(3, namespaces={"a": 0}), 0.0)
    assert not table.summary(1.0).complete
    table.add(report(3, namespaces={"a": 0}), REPORT_TTL_SECONDS)
    summary = table.summary(REPORT_TTL_SECONDS)
    assert (summary.complete, summary.gateways_with_clients) == (True, 1)


@pytest.mark.parametrize(
    "fields",
    [
        {"gateway_id": "gateway-1"},
        {"namespaces": {"": 0}},
        {"namespaces": {"a" * 200: 0}},
        {"namespaces": dict.fromkeys(map(str, range(1025)), 0)},
        {"draining_serials": list("123456789")},
        {"unreachable_serials": ["s" * 21]},
        {"progress": pb.DrainProgress(blocks_moved=2**63)},
    ],
)
def test_malformed_reports_are_refused(fields: dict[str, Any]) -> None:
    table = ReportTable(0.0)
    with pytest.raises(InvalidRequest):
        table.add(report(1, **fields), 0.0)
    assert table.summary(0.0) == pb.ReportSummary()
