"""Latency histograms and the counters per card and namespace."""

import json
import os
import re
import shutil
import subprocess
from pathlib import Path

from controlplane.base.programs import find_program
from controlplane.gateway.metrics import GatewayStatus
from controlplane.health.identify import DriveWrites, parse_identity
from tests.support.addresses import LoopbackNet, free_port
from tests.support.blocks import MIB, count_hits, random_keys, store_blocks
from tests.support.dataplane import Dataplane, TestCard
from tests.support.paths import REPO_ROOT
from tests.support.procs import wait_until
from tests.support.softcard import Card

EVICTION_METRICS = {"eviction_age_ms", "since_eviction_ms"}
AGE_METRICS = {"max_age_ms", "oldest_age_ms"}
WEAR_METRICS = {
    "drive_written_bytes_total",
    "drive_stored_bytes_total",
    "write_amplification_milli",
    "rated_dwpd_milli",
    "drive_size_bytes",
}


def test_requests_are_counted_by_namespace_operation_and_card(
    tmp_path: Path, loopback_net: LoopbackNet
) -> None:
    with (
        Card(tmp_path / "card", loopback_net.host(2), capacity="64M") as card,
        Dataplane(tmp_path, thread_pool_size=2) as dataplane,
    ):
        dataplane.apply([TestCard.of(card)])
        card.fault("retrieve", "delay", "ms=30")
        with dataplane.client("a") as writer, dataplane.client("a") as reader, dataplane.client("b") as other:
            blocks = store_blocks(writer, 3, 1000)
            assert reader.match_prefix([*blocks, *random_keys(1)]) == count_hits(reader, blocks) == 3
            assert count_hits(other, blocks) == 0
        wait_until(
            lambda: dataplane.card(card.serial).metrics["used_bytes"] >= 3000,
            "the card reports its fill",
            every=0.2,
        )
        status = dataplane.status()
        dataplane.apply([])
        assert dataplane.status().delivered_bytes == {card.serial: 3000}

    exported = GatewayStatus(
        plan=None,
        cluster=None,
        plan_in_sync=True,
        dataplane=status,
        reload_failed=False,
        started=0,
        written=0,
    )
    page = (REPO_ROOT / "docs/reference/metrics.md").read_text()
    documented = set(re.findall(r"`(xkv_gateway_\w+?)(?:_total)?[`{]", page))
    of_clusters = re.compile("xkv_gateway_(cluster_|certificate_|plan_in_sync)")
    of_tenants = re.compile("xkv_gateway_tenant_(prompt|prefill)_")  # `render` adds these to the collector's.
    expected = {name for name in documented if not of_clusters.match(name) and not of_tenants.match(name)}
    assert {family.name for family in exported.collect()} == expected

    nonzero = {
        name: {k: v for k, v in entry.counters.items() if v} for name, entry in status.namespaces.items()
    }
    assert nonzero["b"] == {"gets": 3}
    read_seconds = nonzero["a"].pop("read_us") / 1e6
    assert nonzero["a"] == {
        **{"puts": 3, "stored": 3, "bytes_written": 3000},
        **{"gets": 3, "hits": 3, "bytes_read": 3000, "reads": 3},
        **{"exists_keys": 4, "exists_present": 3, "prompt_blocks": 4, "prompt_hits": 3},
        "miss_lookup_absent": 1,
    }
    assert [sum(status.namespaces[name].lookup_latency) for name in "ab"] == [1, 0]
    latency = {histogram.operation: histogram for histogram in status.latency}
    assert {name: sum(histogram.counts) for name, histogram in latency.items()} == {
        "get": 6,
        "put": 1,
        "exists": 1,
    }
    gets = latency["get"]
    assert sum(gets.counts[list(gets.bounds).index(0.05) :]) >= 3, "the hits took the card's delay or longer"
    assert gets.sum_seconds > read_seconds >= 3 * 0.025
    [reported] = status.cards
    assert min(reported.metrics["read_bytes_total"], reported.metrics["written_bytes_total"]) >= 3000
    assert reported.metrics["capacity_bytes"] == 64 * MIB
    absent = EVICTION_METRICS | WEAR_METRICS | AGE_METRICS
    assert set(reported.metrics) == set(status.card_metric_help) - absent
    assert "sessions" in status.gauge_names
    assert "gets" not in status.gauge_names


def test_hit_ratio_counts_whole_prompts_and_credits_their_cards(
    tmp_path: Path, loopback_net: LoopbackNet
) -> None:
    with (
        Card(tmp_path / "fast", loopback_net.host(2), serial="FAST") as fast,
        Card(tmp_path / "slow", loopback_net.host(3), serial="SLOW") as slow,
        Dataplane(tmp_path, lookup_timeout_ms=30_000) as dataplane,
        dataplane.client("hybrid") as hybrid,
        dataplane.client("plain") as plain,
    ):
        dataplane.apply([TestCard.of(fast)])
        on_fast = list(store_blocks(hybrid, 5, 1000))
        dataplane.apply([TestCard.of(slow)])
        on_slow = list(store_blocks(plain, 2, 1000))
        dataplane.apply([TestCard.of(fast), TestCard.of(slow)])
        before = dataplane.card("SLOW").lookup_latency
        slow.fault("exist", "delay", "ms=30")

        # The client sends only the first frame of this prompt.
        assert hybrid.match_prefix([*on_fast, *random_keys(9995)]) == 5
        assert sum(hybrid.exists([*on_fast, *random_keys(3)])) == 5  # a probe for recurrent states
        assert sum(plain.exists([*on_slow, *random_keys(1)])) == 2
        status = dataplane.status()

    counters = {name: entry.counters for name, entry in status.namespaces.items()}
    ratios = {name: (values["prompt_hits"], values["prompt_blocks"]) for name, values in counters.items()}
    assert ratios == {"hybrid": (5, 10_000), "plain": (2, 3)}
    cards = {card.serial: card for card in status.cards}
    assert [cards[serial].metrics["prompt_hits_total"] for serial in ("FAST", "SLOW")] == [5, 2]
    delayed = list(status.latency[0].bounds).index(0.05)
    assert sum(cards["SLOW"].lookup_latency[delayed:]) >= sum(before[delayed:]) + 2


def test_writes_to_a_drive_reach_the_metrics_and_the_smart_log(
    tmp_path: Path, loopback_net: LoopbackNet
) -> None:
    options = ("--file", str(tmp_path / "drive"), "--dwpd", "0.3")
    with (
        Card(tmp_path / "card", loopback_net.host(2), extra=options) as card,
        Dataplane(tmp_path) as dataplane,
        dataplane.client() as client,
    ):
        dataplane.apply([TestCard.of(card)])
        store_blocks(client, 4, MIB)
        wait_until(
            lambda: dataplane.card(card.serial).metrics.get("drive_stored_bytes_total", 0) >= 4 * MIB,
            "the card reports its writes",
            every=0.2,
        )
        metrics = dataplane.card(card.serial).metrics
        host, port = card.address
        target = (f"--traddr={host}", f"--trsvcid={port}", f"--nqn={card.nqn}", "--timeout-ms=60000")
        command = [find_program("akv-nvme"), "identify", "--json", *target]
        document = json.loads(subprocess.check_output(command, timeout=120))
        card.fault("log-page", "error")
        assert parse_identity(subprocess.check_output(command, timeout=120)).serial == card.serial
    assert metrics["rated_dwpd_milli"] == 300
    drive_bytes = metrics.get("drive_size_bytes", 0)
    assert drive_bytes == document["namespaces"][0]["wear"]["drive_bytes"]
    device = tmp_path.stat().st_dev
    if os.path.exists(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}"):
        assert drive_bytes >= shutil.disk_usage(tmp_path).total
    assert 990 < metrics["write_amplification_milli"] < 1300
    assert 4 * MIB <= metrics["drive_written_bytes_total"] <= document["smart_written_bytes"] < 8 * MIB
    document["namespaces"][0]["wear"] = None  # as for a hardware card
    assert parse_identity(json.dumps(document).encode()).writes == DriveWrites(
        document["smart_written_bytes"]
    )


def test_hung_command_shows_as_queue_depth_and_a_strike(tmp_path: Path, loopback_net: LoopbackNet) -> None:
    with (
        Card(tmp_path / "card", loopback_net.host(2)) as card,
        Dataplane(tmp_path, io_timeout_ms=1000, io_timeout_strikes=1000) as dataplane,
        dataplane.client(strict=False) as client,
    ):
        dataplane.apply([TestCard.of(card)])
        card.fault("store", "hang")
        client.put(["key"], [b"value"])
        wait_until(lambda: dataplane.card(card.serial).metrics["strikes"] == 1, "a strike")
        assert dataplane.card(card.serial).metrics["queue_depth"] == 1


def test_size_of_an_unreachable_card_is_unknown(tmp_path: Path) -> None:
    with Dataplane(tmp_path) as dataplane:
        dataplane.apply([TestCard("A", dataplane.host, free_port(dataplane.host))], wait_active=False)
        status = dataplane.status()
    assert set(status.card_metric_help) - set(status.cards[0].metrics) == {
        "capacity_bytes",
        "used_bytes",
        "full",
        *EVICTION_METRICS,
        *WEAR_METRICS,
        *AGE_METRICS,
    }


def test_number_of_namespaces_is_bounded(tmp_path: Path) -> None:
    with Dataplane(tmp_path) as dataplane:
        for number in (*range(70), 0):
            with dataplane.client(f"n{number}", tcp=True) as client:
                client.match_prefix(["key"])
        lookups = {
            name: entry.counters["exists_keys"] for name, entry in dataplane.status().namespaces.items()
        }
    assert (len(lookups), lookups["n0"], lookups["__other__"]) == (65, 2, 6)
