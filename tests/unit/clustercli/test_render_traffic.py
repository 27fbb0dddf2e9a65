"""The texts of `clustercli stats`, which the dashboard shows too."""

from __future__ import annotations

from typing import Any

import pytest
from rich.console import Console

from akv.v1 import cache_pb2 as pb
from akv.v1 import cluster_pb2
from clustercli.output import to_document
from clustercli.render.traffic import eviction_text, rates_text, stats_tables, wear_lines


def rendered(traffic: pb.GetTrafficResponse) -> str:
    usage = to_document(cluster_pb2.CardUsage(xdp_serial="L0P0", capacity_bytes=4 << 30, used_bytes=1 << 30))
    console = Console(width=200)
    with console.capture() as capture:
        console.print(stats_tables({**to_document(traffic), "usage": [usage]}))
    return " ".join(capture.get().split())


def test_no_lookups_differ_from_no_hits() -> None:
    missing = pb.TrafficRates(
        hit_ratio=0, written_bytes_per_second=3 << 19, lookup_p50_seconds=0.00042, lookup_p99_seconds=0.25
    )
    assert list(rates_text(to_document(missing)).values()) == ["0.0%", "0 B/s", "1.5 MiB/s", "0.42 / 250 ms"]
    idle = rates_text(to_document(pb.TrafficRates()))
    assert idle["hit_ratio"] == idle["latency"] == "no lookups"


@pytest.mark.parametrize(
    ("usage", "text"),
    [
        ({"error": "connection refused"}, "unknown"),
        ({}, "not reported by this card"),
        ({"eviction": {}}, "no evictions yet"),
        ({"eviction": {"idle_seconds": 0}}, "0 s idle"),
        ({"eviction": {"idle_seconds": 600, "lower_bound": True}}, "at least 10 min idle"),
        ({"eviction": {"idle_seconds": 600, "age_seconds": 10800}}, "none for 3 h (was 10 min idle)"),
    ],
)
def test_eviction_age(usage: dict[str, Any], text: str) -> None:
    assert eviction_text(to_document(cluster_pb2.CardUsage(**usage))) == text


@pytest.mark.parametrize(
    ("usage", "lines"),
    [
        ({"error": "connection refused"}, ["unknown"]),
        ({}, ["not reported"]),
        ({"wear": {"in_memory": True}}, ["none (RAM)"]),
        ({"wear": {"rated_dwpd": 3}}, ["measuring"]),
        ({"wear": {"rated_dwpd": 3, "window_seconds": 600}}, ["drive unknown", "0 B in 10 min"]),
        ({"wear": {"rated_dwpd": 3, "dwpd": 0, "window_seconds": 600}}, ["0.00 (rated 3)", "0 B in 10 min"]),
    ],
)
def test_wear(usage: dict[str, Any], lines: list[str]) -> None:
    assert wear_lines(to_document(cluster_pb2.CardUsage(**usage))) == lines


def test_totals_and_misses_are_shown_before_the_first_rates() -> None:
    total = pb.TrafficTotals(hit_ratio=0.5, blocks=8, read_bytes=2048, missed_blocks={"lookup_absent": 4})
    series = pb.TrafficSeries(name="chat", total=total)
    text = rendered(pb.GetTrafficResponse(total_seconds=3, cluster=series, namespaces=[series]))
    assert "(all) 50.0% 2 KiB 0 B no lookups chat 50.0%" in text
    assert "chat lookup_absent 4 50.0% - " in text
    assert "L0P0 - - - - 25% of 4 GiB" in text
    assert "the last 3 s" in text


def test_history_late_gateways_and_invented_cards() -> None:
    history = [pb.TrafficRates(hit_ratio=ratio) for ratio in (0, None, 1)]
    late = pb.ConnectedGateway(hostname="gpu-1", certificate="pods", clients=3, age_seconds=40, late=True)
    traffic = pb.GetTrafficResponse(
        window_seconds=30,
        cluster=pb.TrafficSeries(current=history[-1], history=history),
        cards=[pb.TrafficSeries(name="INVENTED")],
        gateways=[late],
        gateway_count=1,
        late_gateway_count=1,
    )
    text = rendered(traffic)
    assert "▁·█" in text
    assert "gpu-1 pods unknown unknown 40 s ago (late)" in text
    assert "late gateways is missing: 1 of 1" in text
    assert "INVENTED" not in text


def test_gateways_show_their_memory_tier() -> None:
    gateways = [
        pb.ConnectedGateway(hostname="a", memory_tier=pb.MemoryTier(size_bytes=2 << 30, used_bytes=1 << 30)),
        pb.ConnectedGateway(hostname="b", memory_tier=pb.MemoryTier(off_reason="a reason")),
        pb.ConnectedGateway(hostname="c"),
    ]
    text = rendered(pb.GetTrafficResponse(cluster=pb.TrafficSeries(), gateways=gateways))
    for row in ("a 0 1 GiB of 2 GiB", "b 0 off", "c 0 unknown"):
        assert row in text


def test_misses_are_listed_with_their_share() -> None:
    rates = pb.TrafficRates(hit_ratio=0.75, blocks_per_second=100)
    total = pb.TrafficTotals(blocks=20_000, missed_blocks={"lookup_timeout": 2000})
    series = pb.TrafficSeries(name="chat", current=rates, missed_blocks={"lookup_timeout": 1500}, total=total)
    text = rendered(pb.GetTrafficResponse(window_seconds=60, cluster=series, namespaces=[series]))
    assert "chat lookup_timeout 2,000 10.0% 25.0%" in text
