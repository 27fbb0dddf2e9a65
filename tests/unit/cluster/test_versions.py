"""Alarms about hosts and gateways of incompatible releases."""

from uuid import uuid4

import pytest
from akv.v1 import cache_pb2 as pb
from akv.v1 import dataplane_pb2

from controlplane.base.version import CLUSTER_PROTOCOL
from controlplane.cluster.api.report_table import MAX_VERSION_ALARMS, ReportTable
from controlplane.gateway.reporter import GatewayReporter
from controlplane.model.namespaces import REPORT_TTL_SECONDS
from controlplane.model.versions import Version, host_version_alarms
from tests.support.dataplane import make_plan


def report(hostname: str, protocol: int) -> pb.ReportGatewayRequest:
    version = pb.Version(release="9.0", protocol=protocol)
    return pb.ReportGatewayRequest(gateway_id=str(uuid4()), hostname=hostname, control_version=version)


@pytest.mark.parametrize(
    ("protocols", "named"),
    [((), []), ((1, 1, 1), []), ((2, 1, 1), ["h0"]), ((2, 2, 1), ["h2"]), ((1, 2), ["h0"])],
)
def test_hosts_in_the_minority_are_named(protocols: tuple[int, ...], named: list[str]) -> None:
    hosts = {f"h{number}": Version(f"0.{number}", protocol) for number, protocol in enumerate(protocols)}
    assert [alarm.subject for alarm in host_version_alarms(hosts)] == named


def test_gateway_is_named_only_for_another_protocol_and_until_it_is_gone() -> None:
    table = ReportTable(0.0)
    table.add("pod", report("compatible", CLUSTER_PROTOCOL), 0.0)
    table.add("pod", report("newer", 99), 0.0)
    [alarm] = table.summary(0.0, cards_only=True).version_alarms
    assert alarm.subject == "newer"
    assert "akv 9.0 (cluster protocol 99)" in alarm.text
    assert f"(cluster protocol {CLUSTER_PROTOCOL})" in alarm.text
    assert not table.summary(REPORT_TTL_SECONDS).version_alarms


def test_dataplane_that_accepts_no_plan_is_named() -> None:
    reporter = GatewayReporter()
    status = dataplane_pb2.GetStatusResponse(host_uuid=str(uuid4()), version="9.0", cluster_protocol=99)
    reporter.update(status, make_plan([]))
    table = ReportTable(0.0)
    table.add("pod", reporter.next_report(), 0.0)
    [alarm] = table.summary(0.0).version_alarms
    assert "akv-dataplane is akv 9.0" in alarm.text


def test_gateway_that_can_read_no_plan_reports_its_version() -> None:
    reporter = GatewayReporter()
    reporter.update(dataplane_pb2.GetStatusResponse(cluster_protocol=CLUSTER_PROTOCOL), None)
    assert reporter.next_report().control_version.protocol == CLUSTER_PROTOCOL


def test_invented_versions_hide_no_other_certificate() -> None:
    table = ReportTable(0.0)
    for _ in range(2 * MAX_VERSION_ALARMS):
        table.add("hostile", report("invented", 99), 0.0)
    table.add("pod", report("real", 99), 0.0)
    subjects = [alarm.subject for alarm in table.summary(0.0).version_alarms]
    assert subjects == ["invented"] * MAX_VERSION_ALARMS + ["real"]
