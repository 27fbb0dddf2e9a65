"""Memory, users, devices and custom fields of the chart's pods. These tests need only Helm."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import yaml

from controlplane.gateway.config.schema import GatewayConfig
from controlplane.server.budget import Machine, plan_budget
from dataplane.resources import memory_budgets, memory_problems
from tests.support.k8s.release import CHART, render

INDEX_BYTES_PER_KEY = 210
GATEWAY_SECTIONS = {
    "sidecar": {"gateway.control": "akv-control", "gateway.dataplane": "akv-dataplane"},
    "daemonset": {"server": "akv"},
}
SECTIONS = {
    "engine": "engine",
    "storage.cluster": "cluster",
    "storage.card": "cards",
    "storage.exporter": "exporter",
}


def pods(manifests: dict[str, Any]) -> dict[str, Any]:
    """Return the spec of every pod and pod template."""
    specs = {name: item.get("spec", {}) for name, item in manifests.items()}
    templates = {name: spec["template"]["spec"] for name, spec in specs.items() if "template" in spec}
    return {name: spec for name, spec in specs.items() if "containers" in spec} | templates


def containers(*specs: Any) -> dict[str, Any]:
    return {
        item["name"]: item for spec in specs for item in spec.get("initContainers", []) + spec["containers"]
    }


def container(name: str, *settings: str) -> Any:
    return containers(*pods(render("storage-pods", *settings)).values())[name]


def gateway_config(manifests: dict[str, Any]) -> GatewayConfig:
    return GatewayConfig.load(
        "", yaml.safe_load(manifests["ConfigMap/akv-config"]["data"]["gateway.yaml"]), {}
    )


@pytest.mark.parametrize("example", sorted(path.stem for path in CHART.glob("examples/*.yaml")))
def test_every_container_has_a_memory_limit(example: str) -> None:
    manifests = render(example, "monitoring.podMonitor.enabled=true")
    found = [item for spec in pods(manifests).values() for item in containers(spec).values()]
    if patch := manifests.get("ConfigMap/akv-patch"):
        found += yaml.safe_load(patch["data"]["patch"])["spec"]["template"]["spec"]["initContainers"]
    assert all(item["resources"]["limits"]["memory"] for item in found)


@pytest.mark.parametrize(
    ("setting", "resource", "expected"),
    [
        ("requests.memory=64Mi", "memory", ("64Mi", "384Mi")),
        ("requests.memory=0.5Gi", "memory", ("0.5Gi", "0.5Gi")),
        ("requests.memory=1e9", "memory", ("1e9", "1e9")),
        ("requests.memory=500000000", "memory", (500000000, 500000000)),
        ("limits.memory=120M", "memory", ("120M", "120M")),
        ("limits.memory=1Gi", "memory", ("128Mi", "1Gi")),
        ("limits.cpu=20m", "cpu", ("20m", "20m")),
        ("limits.cpu=1", "cpu", ("50m", 1)),
    ],
)
def test_request_never_exceeds_the_limit(setting: str, resource: str, expected: object) -> None:
    resources = container("akv-control", f"gateway.control.resources.{setting}")["resources"]
    assert (resources["requests"][resource], resources["limits"][resource]) == expected


@pytest.mark.parametrize(
    "setting",
    [
        "profile=tcp",
        "profile=spdk",
        "profile=spdk,gateway.config.shared_memory_size=10000000000",
        "gateway.config.storage_backend=kv-spdk",
        "gateway.config.thread_pool_size=32",
        "gateway.config.max_value_size=4096",
        "gateway.config.max_value_size=1073741824",
    ],
)
def test_dataplane_gets_the_memory_that_its_settings_need(setting: str, tmp_path: Path) -> None:
    manifests = render("storage-pods", setting)
    config = gateway_config(manifests)
    request = containers(*pods(manifests).values())["akv-dataplane"]["resources"]["requests"]["memory"]
    assert config.memory_limit == (int(request.removesuffix("Mi")) - 128) << 20
    assert not memory_problems(config, tmp_path)
    budgets = memory_budgets(config, tmp_path)
    assert budgets.shared == config.shared_memory_size
    assert budgets.inline >= config.max_value_size


@pytest.mark.parametrize(
    ("setting", "expected"),
    [
        ("profile=tcp", ("3328Mi", "4194304Mi")),
        ("gateway.config.memory_tier_size=off", ("3328Mi", "3328Mi")),
        ("gateway.config.memory_tier_size=false", ("3328Mi", "3328Mi")),
        ("gateway.config.memory_tier_size=0", ("3328Mi", "3328Mi")),
        ("gateway.config.memory_tier_size=1073741824", ("3328Mi", "4352Mi")),
        ("gateway.dataplane.resources.limits.cpu=1", ("3328Mi", "3328Mi")),
        (
            "gateway.dataplane.resources.limits.cpu=1,gateway.config.memory_tier_size=auto",
            ("3328Mi", "4194304Mi"),
        ),
        ("gateway.dataplane.resources.limits.memory=3328Mi", ("3328Mi", "3328Mi")),
        ("gateway.config.memory_tier_size=1073741824,gateway.mode=daemonset", ("2048Mi", "9216Mi")),
        ("gateway.mode=daemonset", ("2048Mi", "4194304Mi")),
    ],
)
def test_memory_tier_raises_only_the_gateways_limit(setting: str, expected: tuple[str, str]) -> None:
    manifests = render("storage-pods", setting)
    found = containers(*pods(manifests).values())
    resources = found.get("akv-dataplane", found.get("akv", {}))["resources"]
    assert (resources["requests"]["memory"], resources["limits"]["memory"]) == expected
    assert gateway_config(manifests).memory_limit == (
        (3328 - 128) << 20 if "akv-dataplane" in found else None
    )
    assert int(found["cards"]["resources"]["limits"]["memory"].removesuffix("Mi")) < 64 << 10


@pytest.mark.parametrize(
    ("name", "section", "mode", "needed"),
    [
        ("akv-dataplane", "gateway.dataplane", "sidecar", "3328Mi"),
        ("akv", "server", "daemonset", "2048Mi"),
        ("cards", "storage.card", "sidecar", "2176Mi"),
    ],
)
def test_request_leaves_the_tier_out_of_the_users_limit(
    name: str, section: str, mode: str, needed: str
) -> None:
    def request(*settings: str) -> Any:
        limit = f"{section}.resources.limits.memory=512Gi"
        resources = container(name, f"gateway.mode={mode}", limit, *settings)["resources"]
        assert resources["limits"]["memory"] == "512Gi"
        return resources["requests"]["memory"]

    cpu_limit = f"{section}.resources.limits.cpu=1"
    assert request() == needed
    assert request(cpu_limit) == ("512Gi" if name == "cards" else needed)
    assert request(f"{section}.resources.requests.memory=512Gi") == "512Gi"
    # Without a tier, limits for both resources still give the Guaranteed QoS class.
    assert request(cpu_limit, "gateway.config.memory_tier_size=off") == "512Gi"


@pytest.mark.parametrize(("drives", "gibibytes"), [(1, 1), (1, 14_400), (8, 7_000)])
def test_cards_can_index_drives_full_of_small_blocks(drives: int, gibibytes: int) -> None:
    cards = container("cards", f"storage.drivesPerHost={drives},storage.capacityGiB={gibibytes}")
    limit = int(cards["resources"]["limits"]["memory"].removesuffix("Mi")) << 20
    budget = plan_budget(Machine(64, limit, memory_is_limited=True), card_needs=[1 << 30], gateway=False)
    assert budget.index_memory // INDEX_BYTES_PER_KEY * (128 << 10) >= drives * gibibytes << 30


@pytest.mark.parametrize(("profile", "resource"), [("rdma", ""), ("rdma", "rdma/hca"), ("spdk", "")])
def test_cards_listen_on_rdma_too_and_keep_their_user(profile: str, resource: str) -> None:
    manifests = render("storage-pods", f"profile={profile}", f"rdma.resource={resource}")
    spec = pods(manifests)["StatefulSet/akv-storage"]
    card = containers(spec)["cards"]
    assert (spec["hostNetwork"], spec["dnsPolicy"]) == (True, "ClusterFirstWithHostNet")
    assert "--card-address=$(POD_IP)" in card["args"]
    assert "--card-address=rdma://" in card["command"][-2]
    assert card["command"][:2] == ["setpriv", "--reuid=10001"]
    mounts = [mount["mountPath"] for mount in card["volumeMounts"]]
    assert card["securityContext"].get("privileged", False) == ("/dev/infiniband" in mounts) == (not resource)
    assert card["resources"]["limits"].get("rdma/hca") == (1 if resource else None)
    assert containers(spec)["cluster"]["securityContext"]["runAsNonRoot"]


def test_pods_with_their_own_rdma_interface_stay_off_the_hosts_network() -> None:
    manifests = render("storage-only", "profile=rdma", "rdma.hostNetwork=false")
    assert not any("hostNetwork" in spec for spec in pods(manifests).values())


def test_etcd_ports_change_everywhere() -> None:
    manifests = render("storage-only", "storage.etcd.clientPort=7001", "storage.etcd.peerPort=7002")
    text = str([item for name, item in manifests.items() if name.endswith("/akv-storage")])
    assert "2379" not in text
    assert "2380" not in text


def test_openshift_example_leaves_users_and_groups_to_the_platform() -> None:
    for spec in pods(render("openshift")).values():
        for item in (spec, *containers(spec).values()):
            assert not item.get("securityContext", {}).keys() & {"fsGroup", "runAsUser", "runAsGroup"}


@pytest.mark.parametrize("removed", ["podSecurityContext", "podSecurityContext.fsGroup"])
def test_socket_and_secrets_are_accessible_without_an_fs_group(removed: str) -> None:
    manifests = render("storage-pods", f"{removed}=null", f"storage.{removed}=null")
    config = gateway_config(manifests)
    assert (config.client_socket_group, config.client_socket_mode) == (None, "0666")
    for name in ("Deployment/akv", "StatefulSet/akv-storage", "Pod/akv-test"):
        context = pods(manifests)[name]["securityContext"]
        assert (context["supplementalGroups"], context["fsGroupChangePolicy"]) == ([0], "OnRootMismatch")


@pytest.mark.parametrize("mode", ["sidecar", "daemonset"])
def test_every_container_takes_ordinary_fields(mode: str) -> None:
    fields = (
        "env[0].name=OWN",
        "envFrom[0].secretRef.name=own",
        "lifecycle.postStart.exec.command={own}",
        "volumeMounts[0].name=own",
        "volumeMounts[0].mountPath=/own",
    )
    sections = SECTIONS | GATEWAY_SECTIONS[mode]
    settings = [f"{section}.{field}" for section in sections for field in fields]
    found = containers(*pods(render("storage-pods", f"gateway.mode={mode}", *settings)).values())
    for name in sections.values():
        assert found[name]["env"][0 if name == "akv" else -1] == {"name": "OWN"}
        assert found[name]["envFrom"] == [{"secretRef": {"name": "own"}}]
        assert found[name]["lifecycle"]["postStart"] == {"exec": {"command": ["own"]}}
        assert found[name]["volumeMounts"][-1] == {"name": "own", "mountPath": "/own"}


@pytest.mark.parametrize(
    ("prefix", "name"), [("", "Deployment/akv"), ("storage.", "StatefulSet/akv-storage")]
)
def test_pods_take_ordinary_fields(prefix: str, name: str) -> None:
    lists = ("initContainers", "extraContainers", "volumes")
    settings = [f"{prefix}{key}[0].name={key}" for key in lists]
    spec = pods(render("storage-pods", "profile=rdma", f"{prefix}podSpec.dnsPolicy=None", *settings))[name]
    assert spec["dnsPolicy"] == "None"
    assert {"initContainers", "extraContainers"} < containers(spec).keys()
    assert {"name": "volumes"} in spec["volumes"]


@pytest.mark.parametrize("own", ["/home/vllm/.cache", "/home/vllm/.cache/huggingface"])
def test_engine_is_the_official_images_user_with_a_writable_cache(own: str) -> None:
    engine = container("engine", f"engine.volumeMounts[0].name=own,engine.volumeMounts[0].mountPath={own}")
    assert engine["securityContext"].items() >= {"runAsUser": 2000, "runAsGroup": 0}.items()
    assert {"name": "HOME", "value": "/home/vllm"} in engine["env"]
    paths = [mount["mountPath"] for mount in engine["volumeMounts"]]
    assert paths.count("/home/vllm") == paths.count("/home/vllm/.cache") == 1


@pytest.mark.parametrize(
    ("setting", "user"),
    [("profile=tcp", 10001), ("server.securityContext.runAsUser=7", 7), ("profile=rdma", 0)],
)
def test_nodes_folders_belong_to_the_gateways_user(setting: str, user: int) -> None:
    manifests = render("card-cluster", "gateway.mode=daemonset", setting)
    assert f"--owner={user}" in containers(*pods(manifests).values())["wait-for-drives"]["args"]


@pytest.mark.parametrize("mode", ["sidecar", "daemonset"])
def test_no_pod_mounts_its_token_into_every_container(mode: str) -> None:
    for spec in pods(render("storage-pods", f"gateway.mode={mode}")).values():
        assert spec["automountServiceAccountToken"] is False
