"""The Helm chart's rendered output. These tests need only Helm."""

from __future__ import annotations

import json
import tomllib
from pathlib import Path

import pytest
import yaml

from controlplane.base.config.gateway import load_gateway_config
from tests.support.k8s.commands import CommandError, run
from tests.support.k8s.release import CHART, render
from tests.support.paths import REPO_ROOT


@pytest.mark.parametrize("example", sorted(CHART.glob("examples/*.yaml")), ids=lambda path: path.stem)
def test_example_passes_lint_and_renders_a_valid_gateway_config(example: Path, tmp_path: Path) -> None:
    run("helm", "lint", "--strict", CHART, "--values", example)
    file = tmp_path / "gateway.yaml"
    file.write_text(render(example.stem)["ConfigMap/akv-config"]["data"]["gateway.yaml"])
    assert load_gateway_config(file).storage_backend == ("kv-spdk" if example.stem == "spdk" else "kv-nvme")


def test_default_image_tag_is_the_project_version() -> None:
    version = tomllib.loads((REPO_ROOT / "pyproject.toml").read_text())["project"]["version"]
    assert yaml.safe_load((CHART / "Chart.yaml").read_text())["appVersion"] == version


@pytest.mark.parametrize(
    "setting",
    [
        "cluster.hosts=null",
        "cluster.tlsSecret=",
        "engine.image=",
        "engine.model=",
        "gateway.config.shared_memory_size=8Gi",
        "gateway.config.state_dir=/tmp",
        "gateway.config.log_level=verbose",
        "gateway.config.log_format=xml",
        "gateway.config.client_socket_mode=432",  # Helm reads an unquoted 0660 as this number.
        "gateway.config.metrics=0.0.0.0:9000",
        "gateway.config.dataplane_probes=127.0.0.1:9558",
        "gateway.control.port=9558",
        "engine.port=9557",
        "engine.name=akv-control",
        "podLabels.akv-gateway=other",
        "profile=roce",
        "gateway.mode=node",
        "storage.enabled=true",
        "storage.replicas=65",
        "storage.misspelled=1",
    ],
)
def test_invalid_value_is_named(setting: str) -> None:
    key = setting.partition("=")[0].rpartition(".")[2]
    with pytest.raises(CommandError, match=f"(?s)Error:.*{key}"):
        render("card-cluster", setting)


@pytest.mark.parametrize(
    ("setting", "replaces_pods"),
    [
        ("storage.replicas=3", False),
        ("gateway.config.log_level=debug", False),
        ("gateway.config.port=1", True),
    ],
)
def test_only_settings_that_need_a_restart_replace_the_pods(setting: str, replaces_pods: bool) -> None:
    before, after = render("shared-cache"), render("shared-cache", setting)
    assert (before["Deployment/akv"] != after["Deployment/akv"]) == replaces_pods


def test_listeners_follow_the_probe_ports_and_may_use_ipv6() -> None:
    settings = ("gateway.control.port=9000", "gateway.config.dataplane_probes=[::]:9558")
    config = yaml.safe_load(render("card-cluster", *settings)["ConfigMap/akv-config"]["data"]["gateway.yaml"])
    assert (config["metrics"], config["dataplane_probes"]) == ("0.0.0.0:9000", "[::]:9558")


def test_engine_mounts_neither_secrets_nor_the_control_socket() -> None:
    manifests = render("card-cluster", "dhchap.existingSecret=cards", "gateway.namespaceSecrets=tenants")
    [engine] = manifests["Deployment/akv"]["spec"]["template"]["spec"]["containers"]
    mounts = {mount["name"]: mount.get("readOnly", False) for mount in engine["volumeMounts"]}
    assert mounts == {"akv-socket": True, "akv-client": True, "engine-home": False, "engine-shm": False}


def test_monitoring_resources_match_the_pod_and_the_shipped_files() -> None:
    settings = [f"monitoring.{name}.enabled=true" for name in ("podMonitor", "prometheusRule", "dashboard")]
    manifests = render("shared-cache", *settings)
    pod, monitor = manifests["Deployment/akv"]["spec"]["template"], manifests["PodMonitor/akv"]["spec"]
    assert monitor["selector"]["matchLabels"].items() <= pod["metadata"]["labels"].items()
    assert monitor["podMetricsEndpoints"][0]["port"] == pod["spec"]["initContainers"][-1]["ports"][0]["name"]
    assert manifests["PrometheusRule/akv"]["spec"] == yaml.safe_load(
        (CHART / "files/alerts.yaml").read_text()
    )
    dashboard = manifests["ConfigMap/akv-dashboard"]["data"]["akv.json"]
    assert json.loads(dashboard) == json.loads((CHART / "files/dashboard.json").read_text())


def test_the_users_python_path_and_shared_memory_combine_with_the_charts() -> None:
    env = "engine.env[0].name=PYTHONPATH,engine.env[0].value=/plugins"
    mount = "engine.volumeMounts[0].name=own,engine.volumeMounts[0].mountPath=/dev/shm"
    (engine,) = render("card-cluster", env, mount)["Deployment/akv"]["spec"]["template"]["spec"]["containers"]
    assert [e["value"] for e in engine["env"] if e["name"] == "PYTHONPATH"] == ["/plugins:/opt/akv/python"]
    assert [m["name"] for m in engine["volumeMounts"] if m["mountPath"] == "/dev/shm"] == ["own"]


def test_nothing_in_a_sidecar_can_hold_up_the_engine() -> None:
    manifests = render("card-cluster", "dhchap.existingSecret=cards", "gateway.namespaceSecrets=tenants")
    spec = manifests["Deployment/akv"]["spec"]["template"]["spec"]
    client, *sidecars = spec["initContainers"]
    assert client["name"] == "akv-client"
    assert [sidecar["command"][0] for sidecar in sidecars] == ["akv-supervisor", "akv-supervisor"]
    assert not [key for sidecar in sidecars for key in sidecar if key.endswith("Probe")]
    sources = [
        volume[kind] for volume in spec["volumes"] for kind in ("secret", "configMap") if kind in volume
    ]
    assert sources
    assert all(source["optional"] for source in sources)


@pytest.mark.parametrize("profile", ["tcp", "rdma", "spdk"])
def test_engine_pod_is_independent_of_the_nodes_gateway(profile: str) -> None:
    manifests = render(
        "card-cluster", "gateway.mode=daemonset", f"profile={profile}", "gateway.config.port=1"
    )
    assert manifests["Deployment/akv"] == render("card-cluster", "gateway.mode=daemonset")["Deployment/akv"]
    engine, gateway = (
        {volume["name"]: volume for volume in manifests[name]["spec"]["template"]["spec"]["volumes"]}
        for name in ("Deployment/akv", "DaemonSet/akv-gateway")
    )
    assert engine.keys() == {"akv-socket", "akv-client", "engine-home", "engine-shm"}
    assert engine["akv-socket"] == gateway["akv-socket"]


@pytest.mark.parametrize("mode", ["sidecar", "daemonset"])
@pytest.mark.parametrize("resource", ["", "rdma/hca"])
def test_rdma_devices_come_from_a_plugin_or_from_the_host(mode: str, resource: str) -> None:
    manifests = render("card-cluster", "profile=rdma", f"gateway.mode={mode}", f"rdma.resource={resource}")
    spec = manifests.get("DaemonSet/akv-gateway", manifests["Deployment/akv"])["spec"]["template"]["spec"]
    containers = {item["name"]: item for item in spec["initContainers"] + spec["containers"]}
    dataplane, security = containers["akv-dataplane"], containers["akv-dataplane"]["securityContext"]
    mounts = [mount["mountPath"] for mount in dataplane["volumeMounts"]]
    assert spec["hostNetwork"]
    assert "hostIPC" not in spec
    assert security["runAsUser"] == containers["akv-control"]["securityContext"]["runAsUser"] == 0
    assert security.get("privileged", False) == ("/dev/infiniband" in mounts) == (not resource)
    if resource:
        assert dataplane["resources"]["limits"] == {resource: 1}
        assert security["capabilities"] == {"drop": ["ALL"], "add": ["IPC_LOCK"]}
