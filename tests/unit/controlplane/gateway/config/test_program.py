"""Environment overrides, `--print-config` and `core_list: auto`."""

import os
from pathlib import Path

import pytest

from controlplane.gateway.config.program import start_program
from controlplane.gateway.config.schema import ConfigError, GatewayConfig, NamespaceSettings
from tests.support.gateway_yaml import DEVICE, EXAMPLE_YAML, changed, load


@pytest.mark.parametrize(
    ("key", "text", "value"),
    [
        ("port", "6000", 6000),
        ("busy_poll", "true", True),
        ("log_level", "debug", "debug"),
        ("bind_address", "::", "::"),
        ("cluster_hostname", "[::1]", "[::1]"),
        ("metrics", "[::]:9557", "[::]:9557"),
        ("client_socket_mode", "0666", "0666"),
        ("start_clean", "false", 0),
        ("namespaces", '{"Llama": {}}', {"Llama": NamespaceSettings()}),
        ("client_socket_group", "1000", 1000),
        ("core_list", "", None),
    ],
)
def test_variable_overrides_the_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, key: str, text: str, value: object
) -> None:
    monkeypatch.setenv(f"AKV_CONFIG_{key.upper()}", text)
    assert getattr(load(tmp_path, EXAMPLE_YAML), key) == value


@pytest.mark.parametrize(("key", "text"), [("PORT", "x"), ("PROT", "1"), ("PORT", "["), ("START_CLEAN", "1")])
def test_invalid_variable_is_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, key: str, text: str
) -> None:
    monkeypatch.setenv(f"AKV_CONFIG_{key}", text)
    with pytest.raises(ConfigError, match=f"AKV_CONFIG_{key}"):
        load(tmp_path, EXAMPLE_YAML)


def test_printed_configuration_loads_to_the_same_settings(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("AKV_CONFIG_PORT", "6000")
    effective = load(tmp_path, changed(cluster_hostname=None, storage_devices=[DEVICE]))
    with pytest.raises(SystemExit, match="0"):
        start_program("test", "", "", (), ["--config", str(tmp_path / "gateway.yaml"), "--print-config"])
    monkeypatch.delenv("AKV_CONFIG_PORT")
    assert load(tmp_path, capsys.readouterr().out).model_dump() == effective.model_dump()


@pytest.mark.parametrize(
    ("settings", "workers"),
    [
        ({"core_list": None}, 26),
        ({"core_list": "auto"}, 26),
        ({"core_list": "100-108"}, 8),
        ({"memory_limit": 1 << 30}, 10),
        ({"memory_limit": 256 << 20}, 4),
        ({"core_list": None, "storage_backend": "kv-spdk"}, 4),
    ],
)
def test_auto_workers_follow_the_links_or_the_listed_cores(
    monkeypatch: pytest.MonkeyPatch, settings: dict[str, object], workers: int
) -> None:
    monkeypatch.setattr("controlplane.gateway.config.schema.workers_for_links", lambda: 26)
    monkeypatch.setattr("controlplane.gateway.config.schema.memory_limit", lambda: None)
    settings = {"storage_devices": [DEVICE], "thread_pool_size": "auto", **settings}
    assert GatewayConfig.load("", settings, {}).workers() == workers


@pytest.mark.parametrize(("cpuset", "cores"), [({9, 4, 5}, (4, 5, 9)), ({4}, ()), (set(range(64)), ())])
def test_auto_pins_only_to_a_cpuset_that_fits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, cpuset: set[int], cores: tuple[int, ...]
) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: cpuset)
    assert load(tmp_path, changed(core_list="auto", thread_pool_size=2)).cores() == cores
