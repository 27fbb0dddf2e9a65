"""`doctor` on local reads and writes."""

from __future__ import annotations

import pytest

from akv.v1.dataplane_pb2 import CardStatus
from controlplane.gateway.throughput import LOCAL_WORKER_RATE, WORKER_RATE
from controlplane.server.health.local_io import check_local_reads, check_local_writes, worker_rate
from tests.support.paths import REPO_ROOT

PROBLEMS = ["buffered", "no-locks", "refused", "stuck"]


def card(state: str, serial: str = "A", **counts: int) -> CardStatus:
    metrics = {f"local_{name}_total": count for name, count in counts.items()}
    return CardStatus(serial=serial, local_reads=state, metrics=metrics)


@pytest.mark.parametrize("state", ["on", "remote", "unsupported"])
def test_expected_states_are_ok(state: str) -> None:
    [finding] = check_local_reads([card(state)])
    assert (finding.name, finding.result) == ("local-reads", "ok")
    assert finding.text.startswith("on") is (state == "on")


def test_each_problem_has_its_own_fix_and_is_documented() -> None:
    states = [*PROBLEMS, "novel"]
    findings = check_local_reads([card(state) for state in states])
    assert {finding.result for finding in findings} == {"warning"}
    assert len({finding.remedy for finding in findings}) == len(states)
    page = (REPO_ROOT / "docs/reference/alarms.md").read_text()
    assert all(f"| `{state}` |" in page for state in PROBLEMS)


def test_cards_are_named_only_if_they_differ() -> None:
    [both] = check_local_reads([card("on", "A", gets=1), card("on", "B", gets=2)])
    assert both.text == "on, for 3 of 3 GETs"
    findings = check_local_reads([card("on", "A"), card("stuck", "B"), card("on", "C"), card("", "D")])
    assert [finding.text.partition(":")[0] for finding in findings] == ["A, C", "B"]


@pytest.mark.parametrize(
    ("counts", "result", "hint"),
    [
        ({"gets": 1, "skipped_unaligned": 2, "skipped_small": 100}, "warning", "unaligned"),
        ({"gets": 2, "skipped_unaligned": 1, "skipped_small": 100}, "ok", "below 256"),
        ({"gets": 1, "skipped_other": 2}, "ok", "shared memory"),
        ({"gets": 1, "read_errors": 2}, "warning", "2 failed"),
    ],
)
def test_the_main_reason_for_skipped_gets_is_named(counts: dict[str, int], result: str, hint: str) -> None:
    [finding] = check_local_reads([card("on", "A", **counts)])
    assert finding.result == result
    assert hint in finding.text


@pytest.mark.parametrize(
    ("state", "is_on"),
    [("on", True), ("no-locks", True), ("stuck", True), ("buffered", False), ("refused", False)],
)
def test_local_writes_need_only_the_cards_socket(state: str, is_on: bool) -> None:
    [finding] = check_local_writes([card(state)])
    assert (finding.name, finding.result) == ("local-writes", "ok")
    assert finding.text.startswith("on") is is_on


@pytest.mark.parametrize(("local_mib", "is_explained"), [(3, False), (1, True)])
def test_share_of_local_writes_is_shown(local_mib: int, is_explained: bool) -> None:
    status = card("on", written_bytes=local_mib << 20)
    status.metrics["written_bytes_total"] = 4 << 20
    [finding] = check_local_writes([status])
    assert finding.text.startswith(f"on, for {local_mib} MiB of 4 MiB")
    assert ("encrypted" in finding.text) is is_explained


def test_workers_count_as_faster_only_while_most_reads_are_local() -> None:
    assert worker_rate([card("on")]) == LOCAL_WORKER_RATE
    assert worker_rate([card("on", gets=2, skipped_small=1)]) == LOCAL_WORKER_RATE
    assert worker_rate([card("on", gets=1, skipped_unaligned=2)]) == WORKER_RATE
    assert worker_rate([card("on"), card("buffered")]) == WORKER_RATE
    assert worker_rate([]) == WORKER_RATE
