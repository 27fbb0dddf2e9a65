"""Helm and the gateway agree on which settings are valid. These tests need only Helm."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pytest
import yaml

from controlplane.gateway.config.schema import ConfigError, GatewayConfig, load_gateway_config
from controlplane.model.max_age import parse_max_age
from tests.support.k8s.commands import CommandError, run
from tests.support.k8s.release import CHART, render

CARD = {"serial": "L0P0", "nqn": "nqn.2026-01.example:0", "traddr": "192.0.2.1"}


def render_config(config: dict[str, Any], devices: list[Any]) -> str:
    values = {"engine": {"enabled": False}, "gateway": {"config": config}, "storageDevices": devices}
    options = ("--values=-", "--show-only=templates/configmap.yaml")
    output = run("helm", "template", CHART, *options, stdin=json.dumps(values))
    return str(yaml.safe_load(output)["data"]["gateway.yaml"])


@pytest.mark.parametrize(
    "text",
    [
        "io_timout_ms: 100",
        "io_timeout_ms: 5s",
        "io_timeout_ms: 9",
        "thread_pool_size: 257",
        "thread_pool_size: all",
        "{core_list: 0-40, thread_pool_size: auto}",
        "busy_poll: 'true'",
        "nvme_tcp_digests: always",
        "bind_address: localhost",
        "namespace_secrets: secrets.yaml",
        "namespaces: {a: {encrypted: true}}",
        "namespaces: {a: {max_write_rate: 1}}",
        "namespaces: {a: {encrypt: true}}",
        "core_list: all",
        "core_list: 0-3",
        "core_list: 4-0",
        "core_list: '0-3,3'",
        "start_clean: 1",
        "{start_clean: 2, shared_storage: false}",
        "cluster_hostname: storage-1",
        "accept_cluster_uuid: 00000000-0000-0000-0000-000000000000",
        "dhchap_ctrl_secret_file: /key",
    ],
)
def test_both_refuse_a_setting(text: str) -> None:
    config = yaml.safe_load(text)
    key = next(iter(config))
    config = {"thread_pool_size": 4} | config
    with pytest.raises(ConfigError, match=key):
        GatewayConfig.load("", {"storage_devices": [CARD]} | config, {})
    with pytest.raises(CommandError, match=f"(?s)Error:.*{key}"):
        render_config(config, [CARD])


@pytest.mark.parametrize(
    "change",
    [
        {"port": 4421},
        {"serial": 1},
        {"serial": "L0P1", "nqn": "card"},
        {"traddr": "192.0.2.2:4420"},
        {"traddr": "192.0.2.256"},
        {"transport": "roce"},
        {"trsvcid": "65536"},
        {"trsvcid": "4420"},
        {"trsvcid": 4421, "nqn": "nqn.other"},
    ],
    ids=str,
)
def test_both_refuse_a_second_device(change: dict[str, Any]) -> None:
    devices = [CARD, CARD | change]
    with pytest.raises(ConfigError):
        GatewayConfig.load("", {"storage_devices": devices}, {})
    with pytest.raises(CommandError, match=r"(?s)Error:.*storageDevices"):
        render_config({}, devices)


def test_unusual_settings_reach_the_gateway_unchanged(tmp_path: Path) -> None:
    config = {
        "start_clean": True,
        "shared_storage": False,
        "core_list": "0, 2,4-6",
        "port": 5557,
        "bind_address": "::1",
        "accept_cluster_uuid": None,
        "client_socket_mode": "0o600",
        "drain_timeout_ms": 0,
        "shared_memory_size": 2**40,
        "namespaces": {"team/a": {"max_write_rate": 2**48}, "b": {"max_write_rate": None}},
    }
    paths: list[dict[str, Any]] = [
        {"traddr": "[2001:db8::1]", "trsvcid": 65535},
        {"traddr": "Card_1.example.", "trsvcid": "4421"},
    ]
    devices = [CARD | path | {"serial": f"{number:04}"} for number in range(64) for path in paths]
    file = tmp_path / "gateway.yaml"
    file.write_text(render_config(config, devices))
    expected = GatewayConfig.load("", config | {"storage_devices": devices, "thread_pool_size": "auto"}, {})
    keys = expected.model_fields_set
    assert load_gateway_config(file).model_dump(include=keys) == expected.model_dump(include=keys)


@pytest.mark.parametrize(
    ("settings", "named"),
    [
        ("gateway.dataplane.env[0].name=AKV_CONFIG_LOGLEVEL", "AKV_CONFIG_LOG_LEVEL"),
        ("storage.cluster.env[0].name=AWC_CYCLE", "AWC_CYCLE_SECONDS"),
        ("gateway.config.port=5557,gateway.config.bind_address=0.0.0.0", "namespaceSecrets"),
        ("storage.card.extraArgs={--drect}", "--drect"),
        ("engine.resources.limits.memroy=1Gi", "memroy"),
        ("engine.args={--port,9000}", "engine.port=9000"),
        ("gateway.config.port=8000", "already used"),
        ("gateway.config.cluster_security=insecure-loopback", "mtls"),
        ("gateway.config.allow_plain_tcp=true", "allowPlainTcp"),
        ("discardBlocks={all}", "discardBlocks"),
        *((f"maxAge={text}", "not a duration") for text in ("24", "0", "0.5s", "true", "1 day", "3651d")),
        ("gateway.config.max_age=1h", "maxAge"),
        ("gateway.config.hugepages_size=2097152", "hugepages-2Mi"),
        ("gateway.config.memory_tier_size=64Gi", "memory_tier_size"),
        ("gateway.config.memory_limit=1048576", "256 MiB"),
        ("gateway.dataplane.resources.limits.memory=383Mi", "384Mi"),
        ("gateway.control.resources.limits.memory=1GB", "not a quantity"),
        ("profile=spdk,gateway.config.nvme_tcp_digests=require", "prefer"),
        ("profile=rdma,storage.networkPolicy.enabled=true", "hostNetwork"),
        ("profile=rdma,storage.securityContext.runAsUser=null", "runAsUser"),
    ],
)
def test_helm_refuses_what_cannot_work_in_the_pod(settings: str, named: str) -> None:
    with pytest.raises(CommandError, match=f"(?s)Error:.*{named}"):
        render("storage-pods", settings)


@pytest.mark.parametrize(
    ("example", "settings", "expected"),
    [
        ("storage-pods", "replicas=1", {"cluster", "cards", "akv-control", "akv-dataplane"}),
        ("storage-pods", "gateway.mode=daemonset", {"cluster", "cards", "akv"}),
        (None, "server.drives={/mnt/nvme},server.share=true", {"akv"}),
    ],
)
def test_plain_tcp_reaches_every_program_but_not_the_file_that_older_pods_read(
    example: str | None, settings: str, expected: set[str]
) -> None:
    def allowing(manifests: dict[str, Any]) -> set[str]:
        workloads = [item for name, item in manifests.items() if re.match(r"(\w+Set|Deployment)/", name)]
        pods = [workload["spec"]["template"]["spec"] for workload in workloads]
        containers = [item for pod in pods for item in pod["containers"] + pod.get("initContainers", [])]
        return {item["name"] for item in containers if re.search("(?i)allow.plain.tcp", json.dumps(item))}

    default = render(example, settings)
    plain = render(example, settings, "allowPlainTcp=true")
    assert allowing(default) == set()
    assert allowing(plain) == expected
    assert plain["ConfigMap/akv-config"] == default["ConfigMap/akv-config"]


@pytest.mark.parametrize(("value", "seconds"), [("1.5h", 5400), ("off", 0), ("false", 0)])
@pytest.mark.parametrize(
    ("example", "settings", "servers"),
    [
        ("storage-pods", "replicas=1", {"cards"}),
        ("storage-pods", "gateway.mode=daemonset", {"cards", "akv"}),
        (None, "server.drives={/mnt/nvme}", {"akv"}),
    ],
)
def test_max_age_reaches_every_server_and_gateway(
    example: str | None, settings: str, servers: set[str], value: str, seconds: int
) -> None:
    manifests = render(example, settings, f"maxAge={value}")
    workloads = [item for name, item in manifests.items() if re.match(r"(\w+Set|Deployment)/", name)]
    containers = [
        item for workload in workloads for item in workload["spec"]["template"]["spec"]["containers"]
    ]
    text = yaml.safe_load(manifests["ConfigMap/akv-config"]["data"]["gateway.yaml"])["max_age"]
    assert parse_max_age(text) == seconds
    assert {item["name"] for item in containers if f"--max-age={text}" in item.get("args", ())} == servers


def test_unset_max_age_leaves_the_remembered_limit() -> None:
    assert not re.search("max.age", json.dumps(render("storage-pods", "gateway.mode=daemonset")))
