"""Tenants' figures on their way from a dataplane's status to the leader, the screens and the metrics."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from uuid import UUID

import pytest
from prometheus_client.parser import text_string_to_metric_families

from akv.v1 import cache_pb2 as pb
from akv.v1 import dataplane_pb2
from clustercli.render.tenants import MAX_ROWS_PER_NAMESPACE, tenant_documents, tenant_table
from controlplane.base.request_errors import InvalidRequest
from controlplane.cluster.security.quotas import MAX_REQUEST_BYTES
from controlplane.gateway.tenant_metrics import render_tenant_counters
from controlplane.gateway.tenant_reporter import TenantReporter
from controlplane.health import tenant_reports
from controlplane.health.identify import StoredNamespace
from controlplane.health.namespace_usage import NamespaceUsage
from controlplane.health.report_table import ReportTable
from controlplane.model.generations import GenerationTable, with_kept_tenants
from controlplane.model.namespace_names import full_name, namespace_id
from controlplane.model.namespaces import REPORT_WARMUP_SECONDS

NOW = REPORT_WARMUP_SECONDS
ACME = full_name("chat", "acme")
GLOBEX = full_name("chat", "globex")
CLEARED = "1" * 32


class Gateway:
    """A gateway's reporter of tenants, which the leader's `table` knows."""

    def __init__(self, table: ReportTable, number: int = 1) -> None:
        self.table = table
        self.id = str(UUID(int=number))
        self.reporter = TenantReporter()
        self.reporter.update(dataplane_pb2.GetStatusResponse())
        version = pb.Version(release="0.1.0", commit="0123abc")
        table.add(
            "pod", pb.ReportGatewayRequest(gateway_id=self.id, control_version=version, has_tenants=True), NOW
        )

    def count(self, counts: Mapping[str, Sequence[int]], generation: str = "", start: float = 1) -> None:
        status = dataplane_pb2.GetStatusResponse(
            host_uuid=self.id,
            start_time_seconds=start,
            tenants=[pb.TenantCounts(name=name, counts=values) for name, values in counts.items()],
            tenant_generations=dict.fromkeys(counts, generation),
        )
        self.reporter.update(status)

    def send(self, *, is_acknowledged: bool = True) -> pb.ReportTenantsRequest:
        report = self.reporter.next_report()
        assert report is not None
        self.table.add_tenants("pod", report, NOW)
        if is_acknowledged:
            self.reporter.acknowledge()
        return report


def computed(tokens: int) -> list[int]:
    return [0, 0, 0, 0, tokens, 0]


def totals(table: ReportTable) -> dict[str, int]:
    rows = table.traffic(NOW, with_tenants=True).tenants
    return {full_name(row.namespace, row.tenant): row.prompt_tokens["computed"] for row in rows}


def test_each_token_counts_once_despite_resends_and_restarts() -> None:
    table = ReportTable(0)
    first, second = Gateway(table, 1), Gateway(table, 2)
    first.count({ACME: computed(5)})
    first.send(is_acknowledged=False)
    first.count({ACME: computed(7), GLOBEX: computed(1)})
    first.send()
    assert totals(table) == {ACME: 5}
    first.send()
    first.count({ACME: computed(100)}, start=2)
    first.send()
    second.count({ACME: computed(1000)})
    second.send()
    assert totals(table) == {ACME: 1107, GLOBEX: 1}
    assert not table.traffic(NOW).tenants


def test_the_summary_is_complete_only_with_every_gateways_tenants(monkeypatch: pytest.MonkeyPatch) -> None:
    table = ReportTable(0)
    first, second = Gateway(table, 1), Gateway(table, 2)
    first.count({ACME: computed(0)})
    first.send()
    assert not table.summary(NOW, with_tenants=True).tenants_complete
    second.count({ACME: computed(0)}, CLEARED)
    second.send()
    summary = table.summary(NOW, with_tenants=True)
    assert summary.tenants_complete
    assert dict(summary.tenants[ACME].gateways) == {"": 1, CLEARED: 1}
    monkeypatch.setattr(tenant_reports, "MAX_TENANT_ENTRIES", 2)
    second.count({ACME: computed(0), GLOBEX: computed(3)})
    second.send()
    assert not table.summary(NOW, with_tenants=True).tenants_complete
    assert totals(table) == {GLOBEX: 3}


@pytest.mark.parametrize(("name_length", "reports"), [(12, 1), (64, 2)])
def test_thousands_of_busy_tenants_fit_into_the_reports(name_length: int, reports: int) -> None:
    table = ReportTable(0)
    gateway = Gateway(table)
    names = [
        full_name(model, str(number).rjust(name_length, "t")) for model in "abcd" for number in range(1024)
    ]
    gateway.count(dict.fromkeys(names, [100_000] * 6))
    sent = [gateway.send() for _ in range(reports)]
    assert all(report.ByteSize() < MAX_REQUEST_BYTES for report in sent)
    assert sent[0].partial == (reports > 1)
    assert totals(table) == dict.fromkeys(names, 100_000)

    tenants = tenant_documents(None, table.traffic(NOW, with_tenants=True))
    assert len(tenant_table(tenants)["rows"]) == 4 * MAX_ROWS_PER_NAMESPACE
    assert len(tenant_table(tenants, lists_all=True)["rows"]) == len(names)


@pytest.mark.parametrize(
    "group",
    [
        pb.TenantGroup(namespace="chat", generation="x"),
        pb.TenantGroup(namespace="chat", tenants=[pb.TenantCounts()]),
        pb.TenantGroup(namespace="chat", tenants=[pb.TenantCounts(name="t" * 128)]),
        pb.TenantGroup(namespace="chat", tenants=[pb.TenantCounts(name="t", counts=[1])]),
        pb.TenantGroup(namespace="chat", tenants=[pb.TenantCounts(name="t", counts=computed(2**60))]),
    ],
)
def test_a_malformed_report_is_refused(group: pb.TenantGroup) -> None:
    gateway = Gateway(ReportTable(0))
    with pytest.raises(InvalidRequest):
        gateway.table.add_tenants("pod", pb.ReportTenantsRequest(gateway_id=gateway.id, groups=[group]), NOW)


def test_a_prune_keeps_only_the_undisputed_tenants_of_kept_namespaces_that_fit() -> None:
    restored = GenerationTable()
    known = GenerationTable(namespaces={GLOBEX: CLEARED})
    reported = {name: {"": 1} for name in (ACME, GLOBEX, full_name("idle", "acme"))}
    assert with_kept_tenants({"chat": ""}, restored, reported, known, 1) == {"chat": "", ACME: ""}

    many = {full_name("chat", f"{number:064}"): {"": 1} for number in range(20_000)}
    kept = with_kept_tenants({"chat": ""}, restored, many, restored, 1)
    assert "chat" in kept
    assert 8192 < len(kept) < len(many)


def test_a_namespaces_bytes_include_its_tenants() -> None:
    usage = NamespaceUsage({"card"})
    stored = {"chat": (1, 0), ACME: (10, 20), GLOBEX: (100, 0)}
    usage.add("card", [StoredNamespace(namespace_id(name), name, *sizes) for name, sizes in stored.items()])
    response = usage.describe(pb.CacheNamespace(name=name) for name in sorted(usage.names))
    assert [(row.name, row.used_bytes, row.cleared_bytes) for row in response.namespaces] == [
        ("chat", 111, 20)
    ]
    assert [(row.tenant, row.used_bytes) for row in response.tenants] == [("acme", 10), ("globex", 100)]
    assert response.unnamed_bytes == 0


def test_the_metrics_escape_the_names_and_keep_them_apart() -> None:
    namespace = 'a "b"\\\n'
    text = render_tenant_counters(
        [pb.TenantCounts(name=full_name(namespace, "t"), counts=[1, 2, 3, 4, 5, 1500])]
    )
    tokens, saved = text_string_to_metric_families(text)
    assert {sample.labels["source"]: sample.value for sample in tokens.samples}["drives"] == 3
    assert [(sample.labels, sample.value) for sample in saved.samples] == [
        ({"cache_namespace": namespace, "tenant": "t"}, 1.5)
    ]
    assert render_tenant_counters([]) == ""
