"""The maximum age: its syntax, its place in the list of drives, its alarms and its line in the status."""

from __future__ import annotations

import errno
import json
from dataclasses import replace
from pathlib import Path

import pytest

from akv.v1 import cache_pb2
from akv.v1 import cluster_pb2 as pb
from clustercli.render.health import status_document
from clustercli.render.max_age import max_age_texts
from controlplane.gateway.config.schema import ConfigError, GatewayConfig
from controlplane.health.block_age import AgeReport, overdue_alarms
from controlplane.health.gateway_alarms import gateway_alarms
from controlplane.model.max_age import format_max_age, parse_max_age
from controlplane.server.drives.saved import DRIVES_FILE, load_drives, save_drives
from controlplane.server.settings import ANY_CARD
from tests.formats.recording import RECORDED, load

HOUR = 3600


@pytest.mark.parametrize(
    ("text", "seconds", "shown"),
    [
        ("24h", 24 * HOUR, "24h"),
        ("1.5h", 5400, "90m"),
        ("7d", 168 * HOUR, "7d"),
        ("2.9s", 2, "2s"),
        ("off", 0, "off"),
    ],
)
def test_duration_is_parsed_and_shown(text: str, seconds: int, shown: str) -> None:
    assert (parse_max_age(text), format_max_age(seconds), parse_max_age(shown)) == (seconds, shown, seconds)


@pytest.mark.parametrize(
    "value", ["24", 24, 0, True, None, "0s", "0.5s", "-1h", "1M", "1h30m", "3651d", "1h\n"]
)
def test_gateway_refuses_an_unclear_duration(value: object) -> None:
    with pytest.raises(ConfigError, match=r"max_age: .*off"):
        GatewayConfig.load("", {"storage_devices": [ANY_CARD], "max_age": value}, {})


@pytest.mark.parametrize(("text", "seconds"), [("90m", 5400), ("off", 0)])
def test_gateway_reads_its_variable(text: str, seconds: int) -> None:
    settings = {"storage_devices": [ANY_CARD], "max_age": "1h"}
    assert GatewayConfig.load("", settings, {"AKV_CONFIG_MAX_AGE": text}).max_age == seconds


def test_only_a_list_with_a_limit_is_too_new_for_the_previous_release(tmp_path: Path) -> None:
    file = tmp_path / DRIVES_FILE
    previous = load(RECORDED / "drives-2.json")["exact"]["file"]
    file.write_text(previous)
    save_drives(tmp_path, replace(load_drives(tmp_path), max_age=HOUR))
    assert (load_drives(tmp_path).max_age, json.loads(file.read_text())["version"]) == (HOUR, 3)
    save_drives(tmp_path, replace(load_drives(tmp_path), max_age=0))
    assert file.read_text() == previous


@pytest.mark.parametrize(
    ("oldest_ms", "error", "severities"),
    [(1000, 0, []), (900, errno.EIO, ["warning"]), (1001, errno.EIO, ["critical"]), (1001, 0, ["critical"])],
)
def test_failed_or_late_erasure_raises_an_alarm(oldest_ms: int, error: int, severities: list[str]) -> None:
    age = AgeReport(limit_ms=1000, oldest_ms=oldest_ms, erase_errno=error).message()
    alarms = list(overdue_alarms("A", age))
    assert [alarm.severity for alarm in alarms] == severities
    assert all(("Input/output error" in alarm.text) == bool(error) for alarm in alarms)


def test_card_that_gateways_refuse_has_the_fix() -> None:
    [alarm] = gateway_alarms(["A"], {"A": {"no-max-age": 3}})
    assert "--max-age" in alarm.remedy


def card(limit: int, oldest: float | None = None) -> pb.CardUsage:
    age = pb.CardAge(max_age_seconds=limit, oldest_block_seconds=oldest) if limit else None
    return pb.CardUsage(xdp_serial="A", capacity_bytes=1, age=age)


@pytest.mark.parametrize(
    ("usage", "tier", "expected"),
    [
        (card(0), (0, 0), None),
        (card(HOUR), (HOUR, 0), ("1h", "no block is stored")),
        (card(HOUR, 600), (HOUR, 30), ("1h", "the oldest block is 10 min old")),
        (card(60, 30), (HOUR, 600), ("1h", "the oldest block is 10 min old")),
        (pb.CardUsage(xdp_serial="A", error="down"), (HOUR, 30), ("1h", "the oldest block is unknown")),
        (card(0), (HOUR, 0), ("1h", "NOT ENFORCED by card A")),
        (card(HOUR), (0, 0), ("1h", "NOT ENFORCED by gateway gpu-1")),
    ],
)
def test_status_promises_only_what_every_card_and_gateway_keeps(
    usage: pb.CardUsage, tier: tuple[int, float], expected: tuple[str, str] | None
) -> None:
    listed = pb.ListCardsResponse()
    listed.cards.add(xdp_serial="A").places.add(in_use=True, device="xdp0")
    memory = cache_pb2.MemoryTier(max_age_seconds=tier[0], oldest_block_seconds=tier[1])
    gateway = cache_pb2.ConnectedGateway(hostname="gpu-1", memory_tier=memory)
    responses = {
        "cards": listed,
        "usage": pb.GetCardUsageResponse(cards=[usage]),
        "traffic": cache_pb2.GetTrafficResponse(cluster=cache_pb2.TrafficSeries(), gateways=[gateway]),
    }
    max_age = status_document(responses, [])["max_age"]
    assert (max_age and max_age_texts(max_age)) == expected
