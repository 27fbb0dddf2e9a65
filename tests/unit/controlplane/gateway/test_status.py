"""Content and refresh interval of the status file."""

from __future__ import annotations

import re
from dataclasses import replace
from typing import Any

from akv.v1 import dataplane_pb2
from controlplane.gateway.metrics import ClusterStatus, GatewayStatus, render
from controlplane.gateway.status import ACTIVE_SECONDS, IDLE_POLLS, IDLE_SECONDS, PollInterval
from tests.support.gateway_plans import make_plan
from tests.support.paths import REPO_ROOT
from tests.support.runbook import read_section

CLUSTER = ClusterStatus(
    stale=False,
    last_answer=1_700_000_000.25,
    slots_moved=2,
    cards_without_slot=1,
    problems=3,
    certificate_expiry={"leaf": 1_800_000_000.0},
)


def make_status(**changes: Any) -> GatewayStatus:
    values: dict[str, Any] = {
        "plan": make_plan("L0P0", 'odd"\\\n'),
        "cluster": CLUSTER,
        "plan_in_sync": True,
        "dataplane": dataplane_pb2.GetStatusResponse(
            cards=[
                dataplane_pb2.CardStatus(
                    serial="L0P0", state="live", active=True, fault="slow", metrics={"timeouts_total": 4}
                )
            ],
            card_metric_help={"timeouts_total": "Timeouts.", "used_bytes": "Fill."},
            counters={"misses": 9, "miss_timeout": 9, "sessions": 2, "busy_ns": 1_500_000_000, "novel": 3},
            gauge_names=["sessions"],
            start_time_seconds=1_650_000_000.0,
        ),
        "reload_failed": False,
        "started": 1_600_000_000.0,
        "written": 1_700_000_001.0,
    }
    return GatewayStatus(**{**values, **changes})


def test_status_reports_cards_in_use() -> None:
    lines = render(make_status()).splitlines()
    assert "xkv_gateway_storage_groups_active 1.0" in lines
    assert 'xkv_gateway_storage_group_active{group="L0P0"} 1.0' in lines
    assert 'xkv_gateway_storage_group_active{group="odd\\"\\\\\\n"} 0.0' in lines
    assert "xkv_gateway_cluster_slots_moved 2.0" in lines
    assert 'xkv_gateway_storage_group_state{group="L0P0",state="live"} 1.0' in lines
    assert 'xkv_gateway_storage_group_fault{fault="slow",group="L0P0"} 1.0' in lines
    assert 'xkv_gateway_storage_group_timeouts_total{group="L0P0"} 4.0' in lines
    assert "xkv_gateway_cluster_last_answer_timestamp_seconds 1.70000000025e+09" in lines


def test_status_shows_each_path() -> None:
    paths = [
        dataplane_pb2.PathStatus(address="rdma://a:1", state="backoff", fault="unreachable"),
        dataplane_pb2.PathStatus(address="tcp://a:1", state="live", in_use=True, read_bytes=7),
    ]
    dataplane = dataplane_pb2.GetStatusResponse(cards=[dataplane_pb2.CardStatus(serial="L0P0", paths=paths)])
    lines = render(make_status(dataplane=dataplane)).replace("xkv_gateway_storage_path_", "").splitlines()
    assert 'up{group="L0P0",path="rdma://a:1"} 0.0' in lines
    assert 'up{group="L0P0",path="tcp://a:1"} 1.0' in lines
    assert 'in_use{group="L0P0",path="tcp://a:1"} 1.0' in lines
    assert 'read_bytes_total{group="L0P0",path="tcp://a:1"} 7.0' in lines
    faults = [line for line in lines if line.startswith("fault")]
    assert faults == ['fault{fault="unreachable",group="L0P0",path="rdma://a:1"} 1.0']


def test_status_shows_local_reads_of_connected_cards() -> None:
    cards = [
        dataplane_pb2.CardStatus(serial="A", local_reads="buffered"),
        dataplane_pb2.CardStatus(serial="B"),
    ]
    lines = render(make_status(dataplane=dataplane_pb2.GetStatusResponse(cards=cards))).splitlines()
    assert [line for line in lines if line.startswith("xkv_gateway_storage_group_local_reads")] == [
        'xkv_gateway_storage_group_local_reads{group="A",state="buffered"} 1.0'
    ]


def test_each_process_has_its_start_time() -> None:
    lines = render(make_status()).splitlines()
    assert 'xkv_gateway_start_time_seconds{process="control"} 1.6e+09' in lines
    assert 'xkv_gateway_start_time_seconds{process="dataplane"} 1.65e+09' in lines


def test_card_metrics_are_exported_as_the_dataplane_describes_them() -> None:
    lines = render(make_status()).splitlines()
    assert "# HELP xkv_gateway_storage_group_timeouts_total Timeouts." in lines
    assert "# TYPE xkv_gateway_storage_group_timeouts_total counter" in lines
    assert "# TYPE xkv_gateway_storage_group_used_bytes gauge" in lines
    assert not any(line.startswith("xkv_gateway_storage_group_used_bytes") for line in lines), "it is unknown"


def test_stats_entries_get_their_own_names_types_and_units() -> None:
    lines = render(make_status()).splitlines()
    assert [line for line in lines if line.startswith("xkv_gateway_miss")] == [
        'xkv_gateway_misses_total{reason="load_declined"} 0.0',
        'xkv_gateway_misses_total{reason="load_unusable"} 0.0',
        'xkv_gateway_misses_total{reason="lookup_absent"} 0.0',
        'xkv_gateway_misses_total{reason="lookup_declined"} 0.0',
        'xkv_gateway_misses_total{reason="lookup_timeout"} 0.0',
        'xkv_gateway_misses_total{reason="lookup_unavailable"} 0.0',
        'xkv_gateway_misses_total{reason="timeout"} 9.0',
    ]
    assert "# TYPE xkv_gateway_sessions gauge" in lines
    assert "# TYPE xkv_gateway_novel_total counter" in lines
    assert "xkv_gateway_worker_busy_seconds_total 1.5" in lines


def test_every_card_fault_is_documented() -> None:
    sources = (path.read_text() for path in (REPO_ROOT / "dataplane/core/card").glob("*.cpp"))
    functions = (function for source in sources for function in source.split("\n}\n"))
    (fault_names,) = (function for function in functions if 'return "wrong-digest";' in function)
    names = re.findall(r'return "([a-z-]+)";', fault_names)
    manual = read_section("Card faults", "reference/alarms.md")
    assert sorted(names) == sorted(re.findall(r"^\| `([a-z-]+)` \|", manual, re.MULTILINE))


def test_unknown_values_are_omitted() -> None:
    text = render(make_status(plan=None, dataplane=None, cluster=replace(CLUSTER, last_answer=None)))
    assert "storage_group" not in text
    assert "slot_plan_info" not in text
    assert "last_answer" not in text
    assert "xkv_gateway_dataplane_up 0" in text


def test_every_metric_has_a_type() -> None:
    described: set[str] = set()
    for line in render(make_status()).splitlines():
        if line.startswith("# TYPE "):
            described.add(line.split()[2])
        elif not line.startswith("#"):
            assert line.partition("{")[0].partition(" ")[0] in described


def test_idle_dataplane_is_polled_less_often() -> None:
    def answer(gets: int = 1, state: str = "live", busy_ns: int = 0) -> dataplane_pb2.GetStatusResponse:
        card = dataplane_pb2.CardStatus(serial="A", state=state)
        return dataplane_pb2.GetStatusResponse(cards=[card], counters={"gets": gets, "busy_ns": busy_ns})

    interval = PollInterval()
    quiet = [interval.after(answer(busy_ns=number)) for number in range(IDLE_POLLS + 2)]
    assert quiet == [ACTIVE_SECONDS] * IDLE_POLLS + [IDLE_SECONDS] * 2
    for new in (answer(gets=2), answer(gets=2, state="backoff"), None):
        assert interval.after(new) == ACTIVE_SECONDS
    assert {interval.after(None) for _ in range(2 * IDLE_POLLS)} == {ACTIVE_SECONDS}
