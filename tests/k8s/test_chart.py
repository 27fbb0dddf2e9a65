"""The Helm chart's rendered output. These tests need only Helm."""

from __future__ import annotations

import json
import tomllib
from pathlib import Path
from typing import Any

import pytest
import yaml

from controlplane.base.config.strict_yaml import load_mapping
from controlplane.cluster.settings import load_settings
from controlplane.gateway.config.schema import GatewayConfig
from controlplane.server.settings import ANY_CARD, names_cards
from tests.support.k8s.commands import CommandError, run
from tests.support.k8s.release import CHART, render
from tests.support.paths import REPO_ROOT


@pytest.mark.parametrize("example", sorted(CHART.glob("examples/*.yaml")), ids=lambda path: path.stem)
def test_example_passes_lint_and_renders_a_valid_gateway_config(example: Path, tmp_path: Path) -> None:
    run("helm", "lint", "--strict", CHART, "--values", example)
    file = tmp_path / "gateway.yaml"
    file.write_text(render(example.stem)["ConfigMap/akv-config"]["data"]["gateway.yaml"])
    settings = load_mapping(file)
    # `akv serve` adds its own cards to the settings.
    own_cards = {} if names_cards(settings) else {"storage_devices": [ANY_CARD]}
    config = GatewayConfig.load("", own_cards | settings, {})
    assert config.storage_backend == ("kv-spdk" if example.stem == "spdk" else "kv-nvme")


@pytest.mark.parametrize("settings", [(), ("dhchap.existingSecret=cards",)])
def test_the_charts_cards_and_their_gateways_always_have_the_secret(settings: tuple[str, ...]) -> None:
    key_file = "/etc/akv/dhchap/key"
    storage = render("storage-only", *settings)["StatefulSet/akv-storage"]["spec"]["template"]["spec"]
    [cards] = [container for container in storage["containers"] if container["name"] == "cards"]
    assert {"name": "AWC_DHCHAP_SECRET_FILE", "value": key_file} in cards["env"]
    for example, *more in (("other-namespace",), ("storage-only", "engine.enabled=false")):
        text = render(example, *settings, *more)["ConfigMap/akv-config"]["data"]["gateway.yaml"]
        assert yaml.safe_load(text)["dhchap_secret_file"] == key_file
        with pytest.raises(CommandError, match="dhchap_secret_file"):
            render(example, *settings, *more, "gateway.config.dhchap_secret_file=/other")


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
        "engine.connector.port=8000",
        "service.nodePort=30080",
        "enabled=maybe",
        "podLabels.akv-gateway=other",
        "profile=roce",
        "gateway.mode=node",
        "server.share=true",
        "storage.enabled=true",
        "storage.replicas=65",
        "storage.persistence.volumeMode=Raw",
        "storage.allowedNamespaces={*}",
        "storage.misspelled=1",
        "storage.allowedNamespaces={team}",
        "storage.networkPolicy.enabled=true",
        "storage.affinity=null",
        "cluster.namespace=other",
    ],
)
def test_invalid_value_is_named(setting: str) -> None:
    key = setting.partition("=")[0].rpartition(".")[2]
    with pytest.raises(CommandError, match=f"(?s)Error:.*{key}"):
        render("card-cluster", setting)


@pytest.mark.parametrize(
    ("setting", "replaces_pods"),
    [
        ("storage.replicas=5", False),
        ("storage.image.tag=next", False),
        ("gateway.config.log_level=debug", False),
        ("gateway.config.port=1", True),
    ],
)
def test_only_settings_that_need_a_restart_replace_the_pods(setting: str, replaces_pods: bool) -> None:
    before, after = render("storage-pods"), render("storage-pods", setting)
    assert (before["Deployment/akv"] != after["Deployment/akv"]) == replaces_pods


def test_engine_can_keep_the_client_of_an_earlier_release() -> None:
    def images(*settings: str) -> dict[str, str]:
        pod = render("storage-pods", "image.tag=new", *settings)["Deployment/akv"]["spec"]["template"]["spec"]
        return {container["name"]: container["image"] for container in pod["initContainers"]}

    assert images()["akv-client"] == images()["akv-dataplane"]
    assert images("engine.clientImage=akv:old") == images() | {"akv-client": "akv:old"}


def test_listeners_follow_the_probe_ports_and_cover_ipv6_by_default() -> None:
    settings = ("gateway.control.port=9000", "gateway.config.dataplane_probes=0.0.0.0:9558")
    config = yaml.safe_load(render("card-cluster", *settings)["ConfigMap/akv-config"]["data"]["gateway.yaml"])
    assert (config["metrics"], config["dataplane_probes"]) == ("[::]:9000", "0.0.0.0:9558")


def test_exporter_mounts_only_its_certificate_and_the_card_list() -> None:
    """Threat model: an exporter cannot read the keys of the CA, the host or the cards, or etcd's data."""
    manifests = render("storage-pods", "monitoring.podMonitor.enabled=true")
    mounts = {
        container["name"]: {mount["name"]: mount.get("readOnly") for mount in container["volumeMounts"]}
        for container in manifests["StatefulSet/akv-storage"]["spec"]["template"]["spec"]["containers"]
    }
    hook_locks = {"draining": True, "waiting": True}  # empty directories
    assert mounts["exporter"] == {"exporter-tls": True, "cards": True} | hook_locks


def test_engine_mounts_neither_secrets_nor_the_control_socket() -> None:
    manifests = render("card-cluster", "dhchap.existingSecret=cards", "gateway.namespaceSecrets=tenants")
    [engine] = manifests["Deployment/akv"]["spec"]["template"]["spec"]["containers"]
    mounts = {mount["name"]: mount.get("readOnly", False) for mount in engine["volumeMounts"]}
    assert mounts == {"akv-socket": True, "akv-client": True, "engine-home": False, "engine-shm": False}


def test_monitoring_resources_match_the_pod_and_the_shipped_files() -> None:
    settings = [f"monitoring.{name}.enabled=true" for name in ("podMonitor", "prometheusRule", "dashboard")]
    manifests = render("storage-pods", *settings)
    pod, monitor = manifests["Deployment/akv"]["spec"]["template"], manifests["PodMonitor/akv"]["spec"]
    assert monitor["selector"]["matchLabels"].items() <= pod["metadata"]["labels"].items()
    assert monitor["podMetricsEndpoints"][0]["port"] == pod["spec"]["initContainers"][-1]["ports"][0]["name"]
    pod = manifests["StatefulSet/akv-storage"]["spec"]["template"]
    monitor = manifests["PodMonitor/akv-storage"]["spec"]
    assert monitor["selector"]["matchLabels"].items() <= pod["metadata"]["labels"].items()
    assert monitor["podMetricsEndpoints"][0]["port"] == pod["spec"]["containers"][1]["ports"][0]["name"]
    assert manifests["PrometheusRule/akv"]["spec"] == yaml.safe_load(
        (CHART / "files/alerts.yaml").read_text()
    )
    dashboard = manifests["ConfigMap/akv-dashboard"]["data"]["akv.json"]
    assert json.loads(dashboard) == json.loads((CHART / "files/dashboard.json").read_text())


def test_engine_keeps_the_users_python_path_and_shared_memory() -> None:
    env = "engine.env[0].name=PYTHONPATH,engine.env[0].value=/plugins"
    mount = "engine.volumeMounts[0].name=own,engine.volumeMounts[0].mountPath=/dev/shm"
    (engine,) = render("card-cluster", env, mount)["Deployment/akv"]["spec"]["template"]["spec"]["containers"]
    assert [e["value"] for e in engine["env"] if e["name"] == "PYTHONPATH"] == ["/plugins"]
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
        for name in ("Deployment/akv", "DaemonSet/akv-server")
    )
    assert engine.keys() == {"akv-socket", "akv-client", "engine-home", "engine-shm"}
    assert engine["akv-socket"] == gateway["akv-socket"]


@pytest.mark.parametrize("mode", ["sidecar", "daemonset"])
@pytest.mark.parametrize("resource", ["", "rdma/hca"])
def test_rdma_devices_come_from_a_plugin_or_from_the_host(mode: str, resource: str) -> None:
    manifests = render("card-cluster", "profile=rdma", f"gateway.mode={mode}", f"rdma.resource={resource}")
    spec = manifests.get("DaemonSet/akv-server", manifests["Deployment/akv"])["spec"]["template"]["spec"]
    containers = {item["name"]: item for item in spec["initContainers"] + spec["containers"]}
    dataplane = containers["akv-dataplane" if mode == "sidecar" else "akv"]
    control = containers["akv-control" if mode == "sidecar" else "akv"]
    security = dataplane["securityContext"]
    mounts = [mount["mountPath"] for mount in dataplane["volumeMounts"]]
    assert spec["hostNetwork"]
    assert "hostIPC" not in spec
    assert security["runAsUser"] == control["securityContext"]["runAsUser"] == 0
    assert security.get("privileged", False) == ("/dev/infiniband" in mounts) == (not resource)
    if resource:
        assert dataplane["resources"]["limits"] == {resource: 1, "memory": "4194304Mi"}
        assert security["capabilities"] == {"drop": ["ALL"], "add": ["IPC_LOCK"]}


def storage_pod(example: str, *settings: str) -> Any:
    return render(example, *settings)["StatefulSet/akv-storage"]["spec"]["template"]["spec"]


@pytest.mark.parametrize("address", ["192.0.2.1", "2001:db8::1"])
def test_cluster_service_gets_valid_settings(address: str, tmp_path: Path) -> None:
    variables = {}
    for variable in storage_pod("storage-pods")["containers"][0]["env"]:
        value = variable.get("value", "").replace("$(POD_NAME)", "akv-storage-0")
        variables[variable["name"]] = value.replace("$(POD_IP)", address)
    assert load_settings(tmp_path, variables).address == "akv-storage-0.akv-storage.default.svc.cluster.local"


@pytest.mark.parametrize(
    "setting", ["storage.replicas=5", "storage.allowedNamespaces={a}", "engine.args={-v}"]
)
def test_setting_leaves_the_storage_pods_running(setting: str) -> None:
    assert storage_pod("storage-pods", setting) == storage_pod("storage-pods")


def test_longest_release_names_stay_distinct_and_leave_room_for_the_revision_label() -> None:
    manifests = [item for end in "ab" for item in render("storage-pods", release="r" * 52 + end).values()]
    first, second = (item["metadata"]["name"] for item in manifests if item["kind"] == "StatefulSet")
    assert first != second
    assert len(f"{first}-0123456789") <= 63


def test_helm_test_runs_on_a_node_with_a_gateway() -> None:
    manifests = render("daemonset-rdma", "podSpec.nodeSelector.pool=other")
    test, gateway = (
        manifests["Pod/akv-test"]["spec"],
        manifests["DaemonSet/akv-server"]["spec"]["template"]["spec"],
    )
    assert (test["nodeSelector"], test["tolerations"]) == (gateway["nodeSelector"], gateway["tolerations"])


@pytest.mark.parametrize(("engine", "kept"), [("true", set()), ("false", {"ServiceAccount/akv-gateway"})])
def test_uninstall_keeps_the_service_account_of_a_patched_deployment(engine: str, kept: set[str]) -> None:
    manifests = render("storage-pods", f"engine.enabled={engine}")
    annotations = {name: item["metadata"].get("annotations", {}) for name, item in manifests.items()}
    assert {name for name in manifests if "helm.sh/resource-policy" in annotations[name]} == {
        "Secret/akv-storage-cluster",
        *kept,
    }


def test_cluster_has_at_most_64_cards() -> None:
    with pytest.raises(CommandError, match="drivesPerHost"):
        render("storage-pods", "storage.drivesPerHost=22,storage.drivesPerCard=1")


def test_cards_have_their_own_volumes_and_do_not_see_the_hosts_keys() -> None:
    spec = render("storage-only", "storage.drivesPerCard=1")["StatefulSet/akv-storage"]["spec"]
    claims = {
        claim["metadata"]["name"]: claim["spec"]["volumeMode"] for claim in spec["volumeClaimTemplates"]
    }
    assert claims == {"state": "Filesystem", "drive-0": "Block", "drive-1": "Block"}
    cards = spec["template"]["spec"]["containers"][1]
    assert [device["name"] for device in cards["volumeDevices"]] == ["drive-0", "drive-1"]
    mounts = {Path(mount["name"], mount.get("subPath", "")) for mount in cards["volumeMounts"]}
    assert set(map(str, mounts)) == {"cards", "state/serve", "state/dhchap", "draining", "waiting"}


def test_storage_pods_are_spread_unless_the_user_decides() -> None:
    manifests = render("storage-pods")
    selector = manifests["StatefulSet/akv-storage"]["spec"]["selector"]
    pod = storage_pod("storage-pods")
    [preference] = pod["affinity"]["podAntiAffinity"]["preferredDuringSchedulingIgnoredDuringExecution"]
    assert preference["podAffinityTerm"]["labelSelector"] == selector
    assert pod["topologySpreadConstraints"][0]["labelSelector"] == selector
    assert manifests["PodDisruptionBudget/akv-storage"]["spec"]["selector"] == selector
    own = (
        "storage.affinity.podAntiAffinity.requiredDuringSchedulingIgnoredDuringExecution[0].topologyKey=rack"
    )
    pod = storage_pod("storage-pods", own, "storage.tolerations[0].key=storage")
    assert list(pod["affinity"]["podAntiAffinity"]) == ["requiredDuringSchedulingIgnoredDuringExecution"]
    assert pod["tolerations"] == [{"key": "storage"}]


@pytest.mark.parametrize("port", [2380, 4420, 5000])
def test_etcd_cannot_take_a_port_of_its_pod(port: int) -> None:
    with pytest.raises(CommandError, match="already used"):
        render("storage-only", f"storage.etcd.clientPort={port}")


def test_network_policy_admits_gateways_to_the_api_etcd_and_the_cards() -> None:
    manifests = render("storage-only", "storage.drivesPerCard=1")
    _peers, _upgrade_check, gateways = manifests["NetworkPolicy/akv-storage"]["spec"]["ingress"]
    [source] = gateways["from"]
    assert source["namespaceSelector"]["matchExpressions"][0]["values"] == ["default", "team-a", "team-b"]
    assert [port["port"] for port in gateways["ports"]] == [5000, 2379, 4420, 4421]
