"""Traffic from a dataplane's counters through the gateway's samples to the leader's rates."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any
from uuid import UUID

import pytest

from akv.v1 import cache_pb2 as pb
from akv.v1 import dataplane_pb2
from controlplane.base.request_errors import InvalidRequest
from controlplane.gateway.traffic import Reading, TrafficSampler
from controlplane.health import report_table, traffic_history
from controlplane.health.report_table import ReportTable
from controlplane.health.traffic_history import LATENCY_BOUNDS, OTHER
from dataplane import _native


def histogram(lookups: int, bound: float = 0.001) -> list[int]:
    return [lookups * (upper == bound) for upper in (*LATENCY_BOUNDS, math.inf)]


def row(name: str = "chat", **fields: Any) -> pb.TrafficCounts:
    return pb.TrafficCounts(**{"name": name, "lookup_latency": histogram(0), **fields})


def report(number: int, *namespaces: pb.TrafficCounts, **fields: Any) -> pb.ReportGatewayRequest:
    sample = pb.TrafficSample(**{"id": 1, "seconds": 10, "namespaces": namespaces, **fields})
    return pb.ReportGatewayRequest(gateway_id=str(UUID(int=number)), traffic=sample)


class Gateway:
    """Each second it looks up 100 blocks in one request, finds 75 and reads 1,000 bytes, all on card A."""

    def __init__(self, table: ReportTable, started: float = -3600) -> None:
        self.table = table
        self.started = started
        self.sampler = TrafficSampler()

    def send(self, now: float, *, arrives: bool = True, acknowledged: bool = True) -> None:
        seconds = round(now - self.started)
        status = dataplane_pb2.GetStatusResponse(start_time_seconds=self.started)
        counters = {"prompt_blocks": 100 * seconds, "prompt_hits": 75 * seconds, "bytes_read": 1000 * seconds}
        counters |= {"restored_tokens": 1200 * seconds, "reads": 4 * seconds, "read_us": 8000 * seconds}
        status.namespaces["chat"].counters.update(counters)
        status.namespaces["chat"].lookup_latency.extend(histogram(seconds))
        metrics = {"prompt_hits_total": 75 * seconds, "read_bytes_total": 1000 * seconds}
        status.cards.add(serial="A", metrics=metrics, lookup_latency=histogram(seconds))
        sample = self.sampler.sample(Reading(status, now), now)
        if arrives:
            self.table.add("pod", pb.ReportGatewayRequest(gateway_id=str(UUID(int=1)), traffic=sample), now)
        if arrives and acknowledged:
            self.sampler.acknowledge()

    def run(self, start: int, stop: int) -> None:
        for now in range(start, stop, 11):
            self.send(now)

    def read_rates(self, now: float) -> Sequence[int]:
        """Return the history of the cluster's read rate, which the card's must equal."""
        traffic = self.table.traffic(now)
        cluster, card = (
            [round(rates.read_bytes_per_second) for rates in series.history]
            for series in (traffic.cluster, *traffic.cards)
        )
        assert cluster == card
        return cluster


@pytest.fixture
def gateway() -> Gateway:
    """A gateway that has reported until second 44."""
    gateway = Gateway(ReportTable(0.0))
    gateway.run(0, 45)
    return gateway


def test_the_buckets_are_those_of_the_dataplane() -> None:
    assert list(LATENCY_BOUNDS) == _native.LATENCY_BOUNDS


def test_steady_traffic_is_level_although_reports_and_steps_do_not_align(gateway: Gateway) -> None:
    gateway.run(55, 1000)
    assert gateway.read_rates(1000) == [1000] * 30
    traffic = gateway.table.traffic(1000)
    assert (traffic.window_seconds, traffic.age_seconds) == (60, 20)
    assert traffic.cluster.current.blocks_per_second == pytest.approx(100)
    for series in (traffic.cluster, *traffic.namespaces, *traffic.cards):
        assert series.current.hit_ratio == pytest.approx(0.75)


@pytest.mark.parametrize("fault", [{"arrives": False}, {"acknowledged": False}])
def test_a_lost_or_repeated_report_counts_once(gateway: Gateway, fault: dict[str, bool]) -> None:
    for now in (55, 58, 61, 70):
        gateway.send(now, **fault)
    gateway.send(73)
    gateway.run(74, 120)
    assert gateway.read_rates(120) == [1000] * 10


def test_a_long_outage_leaves_a_gap_and_no_spike(gateway: Gateway) -> None:
    for now in range(55, 200, 3):
        gateway.send(now, arrives=False)
    gateway.send(200)
    gateway.run(201, 260)
    rates = gateway.read_rates(260)
    assert (min(rates), max(rates), rates[-1]) == (0, 1000, 1000)


@pytest.mark.parametrize("process", ["dataplane", "control"])
def test_a_restart_loses_only_unreported_traffic(gateway: Gateway, process: str) -> None:
    if process == "dataplane":
        gateway.started = 50
    else:
        gateway.sampler = TrafficSampler()
    gateway.run(55, 120)
    rates = gateway.read_rates(120)
    assert rates[:4] == rates[6:] == [1000] * 4
    assert all(400 <= rate < 1000 for rate in rates[4:6])


def test_a_card_that_was_added_again_counts_from_zero() -> None:
    sampler = TrafficSampler()
    for now, total in ((0, 5000), (10, 70)):
        card = dataplane_pb2.CardStatus(serial="A", metrics={"read_bytes_total": total})
        sample = sampler.sample(Reading(dataplane_pb2.GetStatusResponse(cards=[card]), now), now)
    assert sample is not None
    assert [card.read_bytes for card in sample.cards] == [70]


def test_written_bytes_include_the_copies() -> None:
    table = ReportTable(0.0)
    sampler = TrafficSampler()
    for now in range(0, 101, 10):
        status = dataplane_pb2.GetStatusResponse()
        status.namespaces["chat"].counters.update({"bytes_written": 3 * now, "bytes_copied": 7 * now})
        status.namespaces["chat"].lookup_latency.extend(histogram(0))
        sample = sampler.sample(Reading(status, now), now)
        table.add("pod", pb.ReportGatewayRequest(gateway_id=str(UUID(int=1)), traffic=sample), now)
        sampler.acknowledge()
    traffic = table.traffic(100)
    for series in (traffic.cluster, *traffic.namespaces):
        assert series.total.written_bytes == 1000
        assert series.current.written_bytes_per_second == pytest.approx(10)


def test_a_new_leader_knows_nothing_and_then_only_its_own_term(gateway: Gateway) -> None:
    gateway.table = ReportTable(50.0)
    gateway.run(55, 70)
    early = gateway.table.traffic(74)
    assert (early.window_seconds, early.cluster.HasField("current")) == (0, False)
    later = gateway.table.traffic(75)
    assert later.window_seconds == 10
    assert later.cluster.current.read_bytes_per_second == pytest.approx(1000)


def test_a_gateway_that_leaves_is_late_and_then_gone_but_for_its_totals(gateway: Gateway) -> None:
    assert [gateway.table.traffic(now).late_gateway_count for now in (60, 70)] == [0, 1]
    assert gateway.table.traffic(70).gateways[0].age_seconds == 26
    traffic = gateway.table.traffic(130)
    assert (traffic.gateway_count, traffic.cluster.current) == (0, pb.TrafficRates())
    traffic = gateway.table.traffic(400)
    for [series] in (traffic.namespaces, traffic.cards):
        assert not any(rates.read_bytes_per_second for rates in series.history)
        assert (series.total.read_bytes, series.total.hit_ratio) == (44_000, 0.75)


def test_restored_tokens_and_mean_reads_exist_only_for_namespaces(gateway: Gateway) -> None:
    traffic = gateway.table.traffic(45)
    for series in (traffic.cluster, *traffic.namespaces):
        assert series.total.restored_tokens == 44 * 1200
        for numbers in (series.total, series.current):
            assert (numbers.mean_read_seconds, numbers.mean_read_bytes) == pytest.approx((0.002, 250))
    [card] = traffic.cards
    assert card.total.restored_tokens == 0
    for numbers in (card.total, card.current, gateway.table.traffic(200).cluster.current):
        assert not numbers.HasField("mean_read_seconds")
        assert not numbers.HasField("mean_read_bytes")


def test_totals_need_no_settled_step_and_outlast_the_history() -> None:
    table = ReportTable(0.0)
    misses = {"lookup_absent": 40, "load_declined": 10}
    counts = row(prompt_blocks=100, prompt_hits=60, written_bytes=7, misses=misses)
    table.add("pod", report(1, counts, seconds=1), 1)
    table.add("pod", report(1, counts, seconds=1), 2)  # repeated
    expected = pb.TrafficTotals(hit_ratio=0.5, blocks=100, written_bytes=7, missed_blocks=misses)
    for now in (2, 86_400):
        traffic = table.traffic(now)
        assert traffic.cluster.total == traffic.namespaces[0].total == expected
        assert traffic.total_seconds == now


def test_idle_namespaces_are_bounded_and_stay_in_the_sum() -> None:
    table = ReportTable(0.0)
    for number in range(300):
        table.add(f"pod-{number}", report(1, row(f"n{number}", read_bytes=1)), 10)
    traffic = table.traffic(400)
    assert len(traffic.namespaces) == traffic_history.MAX_IDLE_SERIES + 1
    assert sum(series.total.read_bytes for series in traffic.namespaces) == 300
    assert traffic.cluster.total.read_bytes == 300


def test_a_gateway_without_its_dataplane_is_late() -> None:
    table = ReportTable(0.0)
    table.add("pod", pb.ReportGatewayRequest(gateway_id=str(UUID(int=1)), status_age_seconds=40), 100)
    [listed] = table.traffic(101).gateways
    assert (listed.certificate, listed.age_seconds, listed.late) == ("pod", 41, True)


def test_misses_and_the_hit_ratio_add_up() -> None:
    sampler = TrafficSampler()
    status = dataplane_pb2.GetStatusResponse()
    sampler.sample(Reading(status, 0), 0)
    counters = {"prompt_blocks": 100, "prompt_hits": 70, "miss_lookup_absent": 30, "miss_load_declined": 20}
    status.namespaces["chat"].counters.update(counters)
    status.namespaces["chat"].lookup_latency.extend(histogram(1))
    table = ReportTable(0.0)
    sample = sampler.sample(Reading(status, 10), 10)
    table.add("pod", pb.ReportGatewayRequest(gateway_id=str(UUID(int=1)), traffic=sample), 10)
    traffic = table.traffic(25)
    for series in (traffic.cluster, *traffic.namespaces):
        assert series.current.hit_ratio == 0.5
        assert dict(series.missed_blocks) == {"lookup_absent": 30, "load_declined": 20}


def test_ratios_and_percentiles_come_from_the_summed_counts() -> None:
    table = ReportTable(0.0)
    busy = row("a", prompt_blocks=900, prompt_hits=900, lookup_latency=histogram(980))
    slow = row("b", prompt_blocks=100, lookup_latency=histogram(20, 0.5))
    table.add("pod", report(1, busy, cards=[row("A", prompt_hits=600), row("B", prompt_hits=300)]), 10)
    table.add("pod", report(2, slow), 10)
    traffic = table.traffic(25)
    total = traffic.cluster.current
    assert [series.current.hit_ratio for series in traffic.namespaces] == [1, 0]
    assert [series.current.hit_ratio for series in (traffic.cluster, *traffic.cards)] == [0.9, 0.6, 0.3]
    assert total.lookup_p50_seconds == pytest.approx(0.0005 + 0.0005 * 500 / 980)
    assert total.lookup_p99_seconds == pytest.approx(0.375)


@pytest.mark.parametrize(
    "fields",
    [
        *({"seconds": value} for value in (0, -1, math.nan, math.inf)),
        *({"age_seconds": value} for value in (-1, math.nan, math.inf)),
        {"namespaces": [row("")]},
        {"namespaces": [row("a" * 129)]},
        {"namespaces": [row(read_bytes=2**63)]},
        {"namespaces": [row(lookup_latency=[1] * 1000)]},
        {"namespaces": [row()] * 2049},
        {"cards": [row("\x1b[2J")]},
        {"cards": [row()] * 65},
    ],
)
def test_malformed_traffic_is_refused(fields: dict[str, Any]) -> None:
    """Threat model: a gateway cannot exhaust the leader's memory with reports, or hide the gateways,
    namespaces and version alarms of other certificates.
    """
    table = ReportTable(0.0)
    with pytest.raises(InvalidRequest):
        table.add("pod", report(1, **fields), 10)
    assert table.traffic(25) == ReportTable(0.0).traffic(25)


@pytest.mark.parametrize("seconds", [5e-324, 1e-9, 10, 1e9])
def test_extreme_traffic_gives_finite_rates(seconds: float) -> None:
    """Threat model: a gateway cannot exhaust the leader's memory with reports, or hide the gateways,
    namespaces and version alarms of other certificates.
    """
    table, most = ReportTable(0.0), traffic_history.MAX_COUNT - 1
    counts = row(prompt_blocks=1, prompt_hits=most, read_bytes=most, lookup_latency=histogram(most, math.inf))
    table.add("pod", report(1, counts, seconds=seconds), 5)
    current = table.traffic(25).cluster.current
    assert all(math.isfinite(value) for _, value in current.ListFields())
    assert current.hit_ratio <= 1


def test_invented_traffic_is_bounded_and_displaces_no_other_certificate() -> None:
    """Threat model: a gateway cannot exhaust the leader's memory with reports, or hide the gateways,
    namespaces and version alarms of other certificates.
    """
    table = ReportTable(0.0)
    for number in range(report_table.MAX_LISTED_GATEWAYS + 1):
        invented = report(number, row(f"n{number}", read_bytes=10), cards=[row(f"c{number}")])
        table.add("liar", invented, 10)
    table.add("pod", report(1, row("honest"), cards=[row("A")]), 10)
    traffic = table.traffic(25)
    assert len(traffic.namespaces) == len(traffic.cards) == traffic_history.MAX_SERIES_PER_CERTIFICATE + 2
    assert {"honest", OTHER} <= {series.name for series in traffic.namespaces}
    assert traffic.cluster.current.read_bytes_per_second == 1001
    assert (traffic.gateway_count, len(traffic.gateways)) == (1002, 1000)
    assert "pod" in {listed.certificate for listed in traffic.gateways}

    table.add("liar", report(1, row("later"), id=2), 400)
    assert "later" in {series.name for series in table.traffic(400).namespaces}


def test_all_certificates_together_are_bounded() -> None:
    table = ReportTable(0.0)
    for number in range(1000):
        table.add(f"pod-{number}", report(1, row(f"n{number}")), 10)
    assert len(table.traffic(25).namespaces) == traffic_history.MAX_SERIES + 1


def test_engines_hit_ratio_counts_only_the_tokens_that_their_own_caches_missed() -> None:
    fits = row("fits", prompt_blocks=100, prompt_hits=91, prompt_tokens={"engine": 9000, "computed": 1000})
    tokens = {"engine": 5000, "memory": 1000, "drives": 1500, "peers": 500, "computed": 1000}
    overflows = row(
        "overflows", prompt_blocks=100, prompt_hits=74, prompt_tokens=tokens, restored_tokens=3000
    )
    plain = row("plain", prompt_blocks=100, prompt_hits=50)
    cards = [row("A", prompt_hits=120), row("B", prompt_hits=40)]
    table = ReportTable(0, is_live=True)
    table.add("pod", report(1, fits, overflows, plain, cards=cards), 25)
    traffic = table.traffic(25)
    # The engines look up two thirds of the blocks, and restore 60 % of their tokens, 40 % from cards.
    from_cards = (2 * 0.4 + 0.5) / 3
    expected = {"": (2 * 0.6 + 0.5) / 3, "fits": 0, "overflows": 0.75, "plain": 0.5}
    expected |= {"A": 0.75 * from_cards, "B": 0.25 * from_cards}
    for period in ("total", "current"):
        series = (traffic.cluster, *traffic.namespaces, *traffic.cards)
        assert {each.name: getattr(each, period).hit_ratio for each in series} == pytest.approx(expected)
    assert traffic.namespaces[1].current.prompt_tokens == tokens
    assert [each.total.HasField("saved_prefill_seconds") for each in traffic.namespaces] == [
        True,
        False,
        False,
    ]


@pytest.mark.parametrize(
    ("recent", "ratio"),
    [
        ([row("a", prompt_blocks=10, prompt_hits=10), row("b", prompt_blocks=10, prompt_hits=5)], 0.75),
        ([row("engine", prompt_blocks=10, prompt_hits=7, read_bytes=700)], 0.7),
        ([row("engine", prompt_blocks=10)], 0),
        ([row("engine", prompt_blocks=10, prompt_hits=9)], None),
        ([row("engine", prompt_tokens={"drives": 3, "computed": 1})], 0.75),
        ([row("engine", prompt_tokens={"engine": 9}), row("a", prompt_blocks=10, prompt_hits=2)], 0.2),
    ],
    ids=["clients", "client in its namespace", "misses", "tokens to come", "earlier lookup", "own cache"],
)
def test_recent_hit_ratio_beside_an_engine_that_was_idle(
    recent: list[pb.TrafficCounts], ratio: float | None
) -> None:
    table = ReportTable(0, is_live=True)
    table.add("pod", report(1, row("engine", prompt_blocks=4, prompt_tokens={"computed": 1000})), 10)
    table.add("pod", report(1, *recent, id=2), 200)
    current = table.traffic(200).cluster.current
    assert (current.hit_ratio if current.HasField("hit_ratio") else None) == pytest.approx(ratio)


@pytest.mark.parametrize("is_live", [False, True])
def test_cluster_lacks_a_gateway_for_as_long_as_none_reports(is_live: bool) -> None:
    table = ReportTable(0, is_live=is_live)
    lacks = [table.traffic(now).lacks_gateway for now in (1, 30)]
    table.add("pod", report(1), 40)
    lacks += [table.traffic(now).lacks_gateway for now in (41, 70, 10_000)]
    assert lacks == ([False] * 5 if is_live else [False, True, False, True, True])


@pytest.mark.parametrize(("now", "window"), [(3, 3), (60, 60), (124, 54)])
def test_recent_traffic_of_one_server_ends_now(now: float, window: float) -> None:
    table = ReportTable(0, is_live=True)
    table.add("pod", report(1, row(prompt_blocks=50, prompt_hits=50, read_bytes=540), seconds=0.5), now)
    traffic = table.traffic(now)
    assert (traffic.age_seconds, traffic.window_seconds) == (0, window)
    assert traffic.cluster.current.hit_ratio == 1
    assert traffic.cluster.current.read_bytes_per_second == pytest.approx(540 / window)
