"""The rule for mixing releases, and the alarms about it. tests/*/upgrade have it with real processes."""

from uuid import uuid4

import pytest

from akv.v1 import cache_pb2 as pb
from akv.v1 import dataplane_pb2
from controlplane.base.version import package_commit, package_version
from controlplane.gateway.reporter import GatewayReporter
from controlplane.health.report_table import MAX_VERSION_ALARMS, ReportTable
from controlplane.model.compatibility import refusal_between
from controlplane.model.namespaces import REPORT_TTL_SECONDS
from controlplane.model.versions import ClusterReleases, HostRelease
from tests.support.dataplane import make_plan


def report(hostname: str, *refusals: str) -> pb.ReportGatewayRequest:
    version = pb.Version(release="9.0", commit="0123abc")
    return pb.ReportGatewayRequest(
        gateway_id=str(uuid4()), hostname=hostname, control_version=version, refusals=refusals
    )


def alarms_of(status: dataplane_pb2.GetStatusResponse) -> list[str]:
    status.host_uuid = str(uuid4())
    reporter = GatewayReporter()
    reporter.update(status, make_plan([]))
    table = ReportTable(0.0)
    table.add("pod", reporter.next_report(), 0.0)
    return [alarm.text for alarm in table.summary(0.0).version_alarms]


@pytest.mark.parametrize(
    ("one", "other", "refused"),
    [
        ("0.1.0", "0.1.7", False),
        ("0.1.7", "0.2.0rc1", False),
        ("0.9.0", "0.10.0", False),
        ("0.1.0", "", False),
        ("0.1.9", "0.3.0", True),
        ("0.1.0", "0.11.0", True),
        ("0.1.0", "1.1.0", True),
    ],
)
def test_only_adjacent_releases_work_together(one: str, other: str, refused: bool) -> None:
    for refusal in (refusal_between(("a", one), ("b", other)), refusal_between(("b", other), ("a", one))):
        assert (refusal is not None) == refused
        assert refusal is None or all(part in refusal for part in (one, other, "upgrade a "))


@pytest.mark.parametrize(
    ("voters", "learners", "refused"),
    [
        ((), (), []),
        ((1, 2, 2), (), []),
        ((3, 1, 1), (), ["h0"]),
        ((3, 3, 1), (), ["h2"]),
        ((1, 2, 3), (), ["h2"]),
        ((1, 3, 5), (), ["h1", "h2"]),
        ((3,), (1,), ["h1"]),
        ((1, 2, 3), (3,), ["h0"]),
    ],
)
def test_hosts_outside_the_releases_of_most_voters_are_refused(
    voters: tuple[int, ...], learners: tuple[int, ...], refused: list[str]
) -> None:
    releases = enumerate((*voters, *learners))
    hosts = [HostRelease(f"h{index}", f"0.{minor}.0", index < len(voters)) for index, minor in releases]
    assert list(ClusterReleases(hosts).refused) == refused


def test_gateway_must_work_with_every_accepted_host() -> None:
    releases = ClusterReleases(HostRelease(f"h{minor}", f"0.{minor}.0", True) for minor in (2, 3, 9))
    assert [minor for minor in range(1, 11) if not releases.refusal_of("gateway", f"0.{minor}.0")] == [2, 3]


def test_refusal_is_an_alarm_until_its_gateway_is_gone() -> None:
    """Threat model: a gateway cannot put control characters in a report or an alarm."""
    table = ReportTable(0.0)
    table.add("pod", report("compatible"), 0.0)
    table.add("pod", report("newer", "akv 9.0\x1b[2J"), 0.0)
    [alarm] = table.summary(0.0, cards_only=True).version_alarms
    assert (alarm.name, alarm.subject, alarm.text) == ("incompatible-version", "newer", "akv 9.0?[2J")
    assert not table.summary(REPORT_TTL_SECONDS).version_alarms


def test_dataplane_that_accepts_no_plan_is_named() -> None:
    [text] = alarms_of(dataplane_pb2.GetStatusResponse(version="9.0"))
    assert "akv-dataplane is akv 9.0" in text


def test_refused_clients_displace_no_refused_card() -> None:
    card = dataplane_pb2.CardStatus(serial="C0", fault="incompatible-version", last_error="akv 9.0")
    status = dataplane_pb2.GetStatusResponse(plan_sequence=1, cards=[card], refusals=["x" * 1000] * 100)
    assert alarms_of(status)[0] == "card C0: akv 9.0"


def test_gateway_that_can_read_no_plan_reports_its_version() -> None:
    reporter = GatewayReporter()
    reporter.update(dataplane_pb2.GetStatusResponse(), None)
    assert reporter.next_report().control_version == pb.Version(
        release=package_version(), commit=package_commit()
    )


def test_invented_versions_hide_no_other_certificate() -> None:
    """Threat model: a gateway cannot exhaust the leader's memory with reports, or hide the gateways,
    namespaces and version alarms of other certificates.
    """
    table = ReportTable(0.0)
    for _ in range(2 * MAX_VERSION_ALARMS):
        table.add("hostile", report("invented", "akv 9.0"), 0.0)
    table.add("pod", report("real", "akv 9.0"), 0.0)
    subjects = [alarm.subject for alarm in table.summary(0.0).version_alarms]
    assert subjects == ["invented"] * MAX_VERSION_ALARMS + ["real"]
