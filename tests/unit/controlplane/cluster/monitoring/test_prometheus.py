"""Parsing Prometheus responses and generating its configuration."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import yaml
from hypothesis import given
from hypothesis import strategies as st

from controlplane.base.files import MARKER
from controlplane.cluster.monitoring.metric_sources import (
    HostEndpoints,
    PathLoss,
    PrometheusResponseError,
    metrics_from_series,
    parse_query_response,
)
from controlplane.cluster.monitoring.scrape_config import (
    host_targets,
    ping_destinations,
    prometheus_config,
    scrape_files,
    write_changed,
)
from controlplane.exporters.ping_targets import PingTarget
from controlplane.model.cards import CardRecord, ClusterSnapshot, HostRecord, UnreadableRecord
from controlplane.model.nvme import CardPath

HOSTS = {"s1": HostEndpoints("192.0.2.1:7891", "192.0.2.1:9427"), "s2": HostEndpoints("192.0.2.2:7891")}


def series(name: str, value: Any, **labels: str) -> dict[str, Any]:
    return {"metric": {"__name__": name, **labels}, "value": [1795975645.2, value]}


def up(host: str, value: str = "1") -> dict[str, Any]:
    return series("up", value, job="akv-cards", host=host)


def status(host: str, serial: str, value: str) -> dict[str, Any]:
    return series("xdp_service_status", value, job="akv-cards", host=host, serial=serial, xdp="xdp0")


def response(*result: Any, **extra: Any) -> bytes:
    document = {"status": "success", "data": {"resultType": "vector", "result": list(result)}, **extra}
    return json.dumps(document).encode()


def test_status_is_grouped_by_host_label() -> None:
    """Threat model: without abusing the CA key or etcd, a host cannot mark another host's cards sick through
    its exporters.
    """
    body = response(
        up("s1"), up("s2"), status("s1", "A", "1"), status("s2", "A", "0"), status("s9", "B", "0")
    )
    metrics = metrics_from_series(parse_query_response(body), HOSTS)
    assert {host: dict(sample.status) for host, sample in metrics.samples.items()} == {
        "s1": {"A": 1.0},
        "s2": {"A": 0.0},
    }
    assert not metrics.problem


def test_down_or_missing_target_is_an_error() -> None:
    metrics = metrics_from_series(
        parse_query_response(response(up("s1", "0"), status("s1", "A", "0"))), HOSTS
    )
    assert "Prometheus cannot scrape" in str(metrics.samples["s1"].error)
    assert "no fresh scrape" in str(metrics.samples["s2"].error)
    assert all(not sample.status for sample in metrics.samples.values())


def test_loss_source_must_match_the_scraped_host() -> None:
    """Threat model: without abusing the CA key or etcd, a host cannot mark another host's cards sick through
    its exporters.
    """
    labels = {"destination": "s2", "address": "192.0.2.2"}
    good = series("ping_loss_percent", "75", job="akv-ping", host="s1", source="s1", **labels)
    copied = series("ping_loss_percent", "100", job="akv-ping", host="s2", source="s1", **labels)
    foreign = series("ping_loss_percent", "100", job="other", host="s1", source="s1", **labels)
    outsider = series("ping_loss_percent", "100", job="akv-ping", host="s9", source="s9", **labels)
    metrics = metrics_from_series(parse_query_response(response(good, copied, foreign, outsider)), HOSTS)
    assert metrics.loss == (PathLoss("s1", "s2", "192.0.2.2", 75.0),)


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        (b"", "invalid JSON"),
        (b"[" * 100_000, "invalid JSON"),
        (b"[]", "reported a failed query"),
        (b'{"status": "error", "error": "boom"}', "reported a failed query"),
        (response(warnings=["remote read: boom"]), "partial result"),
        (b'{"status": "success"}', "did not return a vector"),
        (b'{"status": "success", "data": {"resultType": "matrix", "result": []}}', "did not return a vector"),
        (b'{"status": "success", "data": {"resultType": "vector", "result": {}}}', "not a list"),
        (response(up("s1"), "x"), "malformed"),
        (response({"metric": {}, "value": [1]}), "malformed"),
        (response({"metric": {}, "value": [1, "1"]}), "non-string"),
        (response(series("up", 1)), "non-string"),
        (response(series("up", "one")), "non-numeric"),
    ],
)
def test_invalid_response_is_rejected_entirely(body: bytes, expected: str) -> None:
    with pytest.raises(PrometheusResponseError, match=expected):
        parse_query_response(body)


@given(st.binary())
def test_arbitrary_bytes_are_rejected(body: bytes) -> None:
    with pytest.raises(PrometheusResponseError):
        parse_query_response(body)


JSON = st.recursive(
    st.none() | st.booleans() | st.floats() | st.text(max_size=5),
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.dictionaries(st.sampled_from(("metric", "value", "__name__", "host")), inner, max_size=3)
    ),
    max_leaves=10,
)


@given(st.lists(JSON, max_size=4))
def test_arbitrary_json_raises_only_response_error(result: list[Any]) -> None:
    try:
        found = parse_query_response(response(*result))
    except PrometheusResponseError:
        return
    assert len(found) == len(result)


def host(name: str, number: int, *, enabled: bool = True, witness: bool = False, **more: str) -> HostRecord:
    addresses = {"exporter": f"192.0.2.{number}:7891", "ping": f"192.0.2.{number}:9427", **more}
    return HostRecord(name, enabled, witness, addresses)


def card(of: str, *addresses: str) -> CardRecord:
    paths = tuple(CardPath("tcp", address, "4420") for address in addresses)
    return CardRecord(of, "xdp0", f"serial-{of}", "nqn.x", "", paths)


SNAPSHOT = ClusterSnapshot(
    revision=1,
    config=None,
    hosts=(
        host("s1", 1, data="198.51.100.9, ::ffff:198.51.100.1,rubbish"),
        host("s2", 2),
        HostRecord("w1", True, True, {"exporter": "192.0.2.3:7891"}),
        host("gone", 4, enabled=False),
    ),
    cards=(
        card("s1", "198.51.100.1"),
        card("s2", "198.51.100.2", "2001:db8::2"),
        card("gone", "198.51.100.4"),
    ),
)


def test_targets_are_the_enabled_hosts_and_their_data_addresses() -> None:
    targets = host_targets(SNAPSHOT, ())
    files = {name: json.loads(content) for name, content in scrape_files(targets).items()}
    assert files["targets/cards.json"] == [
        {"targets": ["192.0.2.1:7891"], "labels": {"host": "s1", "witness": "0"}},
        {"targets": ["192.0.2.2:7891"], "labels": {"host": "s2", "witness": "0"}},
        {"targets": ["192.0.2.3:7891"], "labels": {"host": "w1", "witness": "1"}},
    ]
    assert [group["labels"]["host"] for group in files["targets/ping.json"]] == ["s1", "s2"]
    assert ping_destinations("s2", targets) == (
        PingTarget("s1", "198.51.100.1"),
        PingTarget("s1", "198.51.100.9"),
    )
    assert ping_destinations("w1", targets)[2:] == (
        PingTarget("s2", "198.51.100.2"),
        PingTarget("s2", "2001:db8::2"),
    )


def test_host_that_cannot_be_read_keeps_its_targets_and_a_disabled_one_does_not() -> None:
    before = host_targets(SNAPSHOT, ())
    unreadable = tuple(UnreadableRecord("node", name) for name in ("s2", "gone", "s7"))
    hosts = tuple(record for record in SNAPSHOT.hosts if record.host != "s2")
    snapshot = replace(SNAPSHOT, hosts=hosts, unreadable=unreadable, cards=SNAPSHOT.cards[:1])
    assert host_targets(snapshot, before) == before
    lost_card = replace(
        SNAPSHOT, cards=SNAPSHOT.cards[:1], unreadable=(UnreadableRecord("card", "s2", "xdp0"),)
    )
    assert host_targets(lost_card, before) == before
    disabled = replace(lost_card, hosts=(*hosts, host("s2", 2, enabled=False)))
    assert [target.host for target in host_targets(disabled, before)] == ["s1", "w1"]


def test_configuration_scrapes_both_jobs() -> None:
    config = yaml.safe_load(prometheus_config(5))
    assert config["global"] == {"scrape_interval": "5000ms", "scrape_timeout": "4000ms"}
    files = {job["job_name"]: job["file_sd_configs"][0]["files"] for job in config["scrape_configs"]}
    assert files == {"akv-cards": ["targets/cards.json"], "akv-ping": ["targets/ping.json"]}


def test_files_are_replaced_only_when_they_differ_and_are_readable_by_prometheus(tmp_path: Path) -> None:
    files = {"targets/cards.json": "[]\n", "prometheus.yml": "a: 1\n"}
    assert write_changed(tmp_path, files) == ["targets/cards.json", "prometheus.yml"]
    assert write_changed(tmp_path, files) == []
    before = (tmp_path / "prometheus.yml").stat().st_ino
    assert write_changed(tmp_path, {**files, "targets/cards.json": "[1]\n"}) == ["targets/cards.json"]
    assert (tmp_path / "prometheus.yml").stat().st_ino == before
    assert (tmp_path / "prometheus.yml").stat().st_mode & 0o777 == 0o644
    assert sorted(path.name for path in tmp_path.rglob("*") if not path.name.endswith(MARKER)) == [
        "cards.json",
        "prometheus.yml",
        "targets",
    ]
    assert not list(tmp_path.rglob("*.new"))


def test_missing_directory_is_not_created(tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError, match=r"AWC_MONITORING_DIR=.*create it"):
        write_changed(tmp_path / "no", {"a": "b"})
    assert not (tmp_path / "no").exists()
