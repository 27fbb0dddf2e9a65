"""The rendered DaemonSet of `akv serve`. These tests need only Helm."""

from __future__ import annotations

import base64
import hashlib
from pathlib import Path
from typing import Any

import pytest
import yaml

from controlplane.server.budget import Machine, plan_budget
from controlplane.server.settings import SettingsSource
from tests.support.k8s.commands import CommandError
from tests.support.k8s.release import render

DIRECTORY = "server.drives={/mnt/nvme}"
SHARING = f"{DIRECTORY},server.share=true"
ENGINE = "engine.image=vllm,engine.model=model"
INDEX_BYTES_PER_KEY = 210


def server_pod(*settings: str) -> Any:
    return render(None, *settings)["DaemonSet/akv-server"]["spec"]["template"]["spec"]


def test_drives_alone_give_a_daemonset_with_settings_that_akv_serve_accepts(tmp_path: Path) -> None:
    manifests = render(None, DIRECTORY, "gateway.config.thread_pool_size=3")
    assert set(manifests) == {
        "DaemonSet/akv-server",
        "ConfigMap/akv-config",
        "ConfigMap/akv-patch",
        "Pod/akv-test",
    }
    file = tmp_path / "gateway.yaml"
    file.write_text(manifests["ConfigMap/akv-config"]["data"]["gateway.yaml"])
    file.chmod(0o600)
    assert SettingsSource(file).load()["thread_pool_size"] == 3


def test_servers_find_each_other_through_a_service_and_share_a_secret() -> None:
    manifests = render(None, SHARING, "server.networkPolicy.enabled=true", "gateway.config.placement=spread")
    daemonset = manifests["DaemonSet/akv-server"]["spec"]
    service = manifests["Service/akv-peers"]["spec"]
    assert (service["clusterIP"], service["publishNotReadyAddresses"]) == ("None", True)
    assert service["selector"] == daemonset["selector"]["matchLabels"]
    pod = daemonset["template"]
    assert "--peers=akv-peers.default.svc.cluster.local." in pod["spec"]["containers"][0]["args"]
    secret = manifests["Secret/akv-peers"]["data"]["secret"]
    assert len(base64.b64decode(secret)) == 64
    assert (
        pod["metadata"]["annotations"]["checksum/akv-secret"] == hashlib.sha256(secret.encode()).hexdigest()
    )
    assert manifests["NetworkPolicy/akv-peers"]["spec"]["ingress"] == [
        {"from": [{"podSelector": daemonset["selector"]}]},
        {"ports": [{"port": "akv-metrics"}]},
    ]
    assert yaml.safe_load(manifests["ConfigMap/akv-config"]["data"]["gateway.yaml"])["placement"] == "spread"


def test_existing_secret_makes_the_output_reproducible() -> None:
    manifests = render(None, SHARING, "server.existingSecret=own")
    assert manifests == render(None, SHARING, "server.existingSecret=own")
    volumes = manifests["DaemonSet/akv-server"]["spec"]["template"]["spec"]["volumes"]
    assert [volume["secret"]["secretName"] for volume in volumes if "secret" in volume] == ["own"]


@pytest.mark.parametrize("example", ["card-cluster", "other-namespace", "spdk"])
def test_gateway_daemonset_mounts_the_files_that_its_settings_name(example: str, tmp_path: Path) -> None:
    manifests = render(example, "gateway.mode=daemonset,dhchap.existingSecret=a,gateway.namespaceSecrets=b")
    file = tmp_path / "gateway.yaml"
    file.touch(0o600)
    file.write_text(manifests["ConfigMap/akv-config"]["data"]["gateway.yaml"])
    settings = SettingsSource(file).load()
    pod = manifests["DaemonSet/akv-server"]["spec"]["template"]["spec"]
    [container] = pod["containers"]
    assert container["command"] + container["args"] == ["akv", "serve", "--config=/etc/akv/gateway.yaml"]
    mounts = container["volumeMounts"]
    unmounted = {volume["name"] for volume in pod["volumes"]} - {mount["name"] for mount in mounts}
    assert unmounted == {"akv-node-state", "akv-node-runtime"}
    for key in ("cluster_key", "dhchap_secret_file", "namespace_secrets"):
        assert [Path(mount["mountPath"]) for mount in mounts].count(Path(settings[key]).parent) == 1


def test_only_devices_make_the_server_privileged() -> None:
    [container] = server_pod(DIRECTORY)["containers"]
    assert container["securityContext"]["runAsNonRoot"]
    [container] = server_pod("server.drives={/mnt/nvme/,/dev/nvme1n1}")["containers"]
    assert container["securityContext"]["privileged"]
    assert container["args"][-3:] == ["--user=akv", "/mnt/nvme/akv-cache.default.akv", "/dev/nvme1n1"]


@pytest.mark.parametrize(
    ("drives", "writable"),
    [
        ("/mnt/nvme/", {"/mnt/nvme"}),
        ("/data", {"/data"}),
        ("/mnt/disks/a,/mnt/disks/b/cache", {"/mnt/disks"}),
        ("/mnt/nvme1,/mnt/nvme10", {"/mnt"}),
        ("/mnt/a/b/c,/mnt/a", {"/mnt/a"}),
        ("/data1,/data2", {"/"}),
        ("/mnt/nvme,/dev/nvme1n1", {"/"}),
        ("/dev/nvme1n1", set()),
    ],
)
def test_init_container_mounts_the_drives_common_directory(drives: str, writable: set[str]) -> None:
    """Threat model: unless the drives' common directory is `/`, the init container cannot write outside that
    directory and the release's folders, reach the container runtime's socket, or replace the server's state
    folder or the engines' socket folder with a link.
    """
    pod = server_pod(f"server.drives={{{drives}}}")
    volumes = {volume["name"]: volume for volume in pod["volumes"]}
    [container] = pod["initContainers"]
    found = set()
    for mount in container["volumeMounts"]:
        path = volumes[mount["name"]]["hostPath"]["path"]
        assert mount["mountPath"] == f"/node{path}".rstrip("/")
        if not mount.get("readOnly") and "/akv-node/default/akv" not in path:
            found.add(path)
    assert found == writable


def test_kubelet_awaits_the_directory_unless_the_users_init_container_may_create_it() -> None:
    def host_path(*settings: str) -> Any:
        volumes = server_pod(DIRECTORY, *settings)["volumes"]
        return next(volume["hostPath"] for volume in volumes if volume["name"] == "akv-drives")

    assert host_path()["type"] == "Directory"
    assert "type" not in host_path("server.initContainers[0].name=raid")


@pytest.mark.parametrize(("drives", "gibibytes"), [(1, 10), (1, 28_000), (8, 3_500)])
@pytest.mark.parametrize(("share", "cards"), [("false", 8), ("true", 64)])
def test_memory_limit_lets_small_blocks_fill_the_drives(
    drives: int, gibibytes: int, share: str, cards: int
) -> None:
    names = ",".join(f"/dev/nvme{number}n1" for number in range(drives))
    settings = f"server.drives={{{names}}},server.capacityGiB={gibibytes},server.share={share}"
    [container] = server_pod(settings, "gateway.config.memory_tier_size=off")["containers"]
    limit = int(container["resources"]["limits"]["memory"].removesuffix("Mi")) << 20
    budget = plan_budget(
        Machine(224, limit, memory_is_limited=True), card_needs=[1 << 30], planned_cards=cards
    )
    assert budget.workers == 32
    assert budget.shared_memory >= 2 << 30
    assert budget.index_memory // INDEX_BYTES_PER_KEY * (256 << 10) >= drives * gibibytes << 30


@pytest.mark.parametrize(
    ("setting", "gibibytes"),
    [
        ("server.capacityGiB=0", 4096),
        ("server.capacityGiB=100", 100),
        ("server.extraArgs={--capacity=100G}", 100),
        ("server.extraArgs={--capacity,1.5TiB,--dwpd=3}", 1536),
        ("server.extraArgs={--capacity,107374182400,--trust-volume}", 100),
        ("server.capacityGiB=100,server.extraArgs={--capacity=30t}", 30720),
    ],
)
def test_memory_without_a_tier_follows_the_capacity(setting: str, gibibytes: int) -> None:
    [container] = server_pod(DIRECTORY, setting, "gateway.config.memory_tier_size=off")["containers"]
    assert container["resources"]["requests"]["memory"] == f"{2048 + gibibytes // 4}Mi"
    assert container["resources"]["limits"]["memory"] == f"{8192 + gibibytes * 1024 // 300}Mi"


def test_changes_to_the_servers_leave_the_engines_running() -> None:
    before = render(None, DIRECTORY, ENGINE)
    for setting in ("server.image.tag=next", "server.share=true", "gateway.config.log_level=debug"):
        after = render(None, DIRECTORY, ENGINE, setting)
        assert after["Deployment/akv"] == before["Deployment/akv"]
        assert after["DaemonSet/akv-server"] != before["DaemonSet/akv-server"]


@pytest.mark.parametrize(
    ("setting", "allowed"),
    [("capacityGiB=0", False), ("capacityGiB=10", True), ("extraArgs={--capacity,1.5T}", True)],
)
def test_only_a_capacity_allows_the_system_disk(setting: str, allowed: bool) -> None:
    [container] = server_pod(DIRECTORY, f"server.{setting}")["initContainers"]
    assert ("--allow-system-disk" in container["args"]) == allowed


@pytest.mark.parametrize(("key", "rest"), [("initContainers", "[0].name=own"), ("podLabels", ".team=cache")])
def test_pod_values_of_an_absent_engine_are_refused(key: str, rest: str) -> None:
    with pytest.raises(CommandError, match=rf"server\.{key}"):
        render(None, DIRECTORY, f"{key}{rest}")


def test_pod_monitor_scrapes_every_port() -> None:
    manifests = render(None, DIRECTORY, "monitoring.podMonitor.enabled=true")
    monitor = manifests["PodMonitor/akv"]["spec"]
    pod = manifests["DaemonSet/akv-server"]["spec"]["template"]
    assert monitor["selector"]["matchLabels"].items() <= pod["metadata"]["labels"].items()
    ports = [port["name"] for container in pod["spec"]["containers"] for port in container["ports"]]
    assert [endpoint["port"] for endpoint in monitor["podMetricsEndpoints"]] == ports


@pytest.mark.parametrize(
    "setting",
    [
        "server.drives={nvme}",
        "storage.enabled=true",
        "profile=rdma",
        "server.podSpec.hostNetwork=true,server.share=true,server.networkPolicy.enabled=true",
        "dhchap.existingSecret=cards",
        "gateway.config.memory_limit=4294967296",
    ],
)
def test_value_that_does_not_fit_is_named(setting: str) -> None:
    key = setting.partition("=")[0].rpartition(".")[2]
    with pytest.raises(CommandError, match=f"(?s)Error:.*{key}"):
        render(None, DIRECTORY, setting)
