"""`doctor` on the gateways' workers, from a dataplane's status to the finding."""

from __future__ import annotations

import math
import time
import uuid
from typing import Any

import pytest

from akv.v1 import cache_pb2, dataplane_pb2
from controlplane.base.request_errors import InvalidRequest
from controlplane.gateway.reporter import GatewayReporter
from controlplane.gateway.traffic import SATURATED_SECONDS, Reading, SaturationDetector
from controlplane.health.findings import Finding
from controlplane.health.gateway_checks import check_gateway_speed
from controlplane.health.report_table import ReportTable

LARGE_HOST: dict[str, Any] = {"workers": 4, "cores": 128, "host_cores": 128, "link_bytes_per_second": 25e9}
SMALL_HOST = {"workers": 1, "cores": 2, "host_cores": 2}


def status(busy_seconds: float = 0, **capacity: Any) -> dataplane_pb2.GetStatusResponse:
    return dataplane_pb2.GetStatusResponse(
        host_uuid=str(uuid.uuid4()),
        counters={"busy_ns": round(busy_seconds * 1e9)},
        capacity=cache_pb2.GatewayCapacity(**LARGE_HOST | capacity),
    )


def check(*gateways: dict[str, Any], drive_rate: float | None = None, age: float = 0) -> list[Finding]:
    now = time.monotonic()
    table = ReportTable(now)
    for number, capacity in enumerate(gateways):
        reporter = GatewayReporter()
        reporter.update(status(**capacity), None)
        report = reporter.next_report()
        report.hostname = f"gpu-{number}"
        report.capacity.saturated = capacity.get("saturated", False)
        table.add("gateways", report, now)
    return check_gateway_speed(table.traffic(now + age).gateways, drive_rate)


@pytest.mark.parametrize(
    ("capacity", "drive_rate", "remedy"),
    [
        ({}, None, "set thread_pool_size to 12"),
        ({}, 56e9, "set thread_pool_size to 26"),
        ({"workers": 12, "cores": 4}, None, "let the gateway use 12 cores"),
        ({"cores": 4}, None, "set thread_pool_size to 12, and let the gateway use 12 cores"),
        ({"link_bytes_per_second": 0, "saturated": True}, None, "set thread_pool_size to 8"),
    ],
)
def test_warns_if_the_host_has_cores_for_more_workers(
    capacity: dict[str, Any], drive_rate: float | None, remedy: str
) -> None:
    [finding] = check(capacity, drive_rate=drive_rate)
    assert finding.result == "warning"
    assert finding.remedy.startswith(remedy)


@pytest.mark.parametrize(
    ("capacity", "drive_rate", "is_limit"),
    [
        ({"workers": 12}, None, False),
        ({"link_bytes_per_second": 0}, None, False),
        ({}, 7e9, False),
        (SMALL_HOST, 0, False),
        (SMALL_HOST, 7e9, True),
        (SMALL_HOST | {"saturated": True}, 0, True),
        ({"workers": 32, "link_bytes_per_second": 400e9}, None, True),
    ],
)
def test_is_quiet_otherwise(capacity: dict[str, Any], drive_rate: float | None, is_limit: bool) -> None:
    [finding] = check(capacity, drive_rate=drive_rate)
    assert finding.result == "ok"
    assert ("thread_pool_size" in finding.text) is is_limit


def test_equal_gateways_share_a_finding_and_warnings_come_first() -> None:
    limited, sufficient = check(*[{"workers": 12}] * 5, {})
    assert (limited.result, limited.text.partition(":")[0]) == ("warning", "gpu-5")
    assert sufficient.text.startswith("gpu-0, gpu-1, gpu-2 and 2 more:")
    assert len(check(*({"workers": count} for count in range(1, 50)))) == 8


def test_late_and_malformed_reports_give_no_finding() -> None:
    assert not check({}, age=60)
    with pytest.raises(InvalidRequest):
        check({"link_bytes_per_second": math.inf})


def test_saturation_is_measured_over_seconds_and_remembered() -> None:
    detector = SaturationDetector()

    def saturated(now: float, busy_seconds: float) -> bool:
        return detector.was_saturated(Reading(status(busy_seconds), now))

    assert not saturated(0, 100)
    assert not saturated(0.1, 100.4), "all four workers were busy, but only for a moment"
    assert not saturated(2, 104)
    assert not saturated(4, 1), "the dataplane has restarted"
    assert saturated(6, 8.5)
    assert saturated(8, 8.5)
    assert not saturated(6 + SATURATED_SECONDS, 8.5)
