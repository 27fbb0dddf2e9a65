"""docs/deploy/kubernetes.md on two nodes. The tests share one DaemonSet of `akv serve`, and run in order."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest
from akv_client._version import RELEASE

from tests.support.k8s import vllm
from tests.support.k8s.commands import IMAGE, TIMEOUT, Namespace, run, wait_for
from tests.support.k8s.node import Kubernetes, Node
from tests.support.k8s.release import CHART, TEST_ENGINE, Pod, Release, deleting, running_pods
from tests.support.k8s.runbook import Runbook
from tests.support.loop_devices import loop_device

MODEL = os.environ.get("AKV_TEST_MODEL")
NODES = [Node("node-2"), Node("node-3")]
DRIVE = "/mnt/nvme"
DRIVE_METRICS_PORT = 7892
LOCAL_GETS = "xkv_gateway_storage_group_local_gets_total"
# The test nodes' containerd is older than the releases whose default profile blocks io_uring.
NO_IO_URING = {
    "defaultAction": "SCMP_ACT_ALLOW",
    "syscalls": [
        {"names": ["io_uring_setup", "io_uring_enter", "io_uring_register"], "action": "SCMP_ACT_ERRNO"}
    ],
}
APART = {"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {"akv-engine": "akv"}}}
ONE_ENGINE_PER_NODE = {
    "replicas": 2,
    "strategy": {"type": "Recreate"},
    "podSpec": {
        "nodeSelector": {"role": "engines"},
        "affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [APART]}},
    },
}


@contextmanager
def blank_device(kubernetes: Kubernetes) -> Iterator[Path]:
    image = kubernetes.new_volume() / "image"
    run("truncate", "--size=2G", image)
    with loop_device(image) as device:
        yield device


@pytest.fixture(scope="module")
def release(kubernetes: Kubernetes, log_dir: Path) -> Iterator[Release]:
    release = Release(Namespace("akv", level=None))
    with ExitStack() as stack:
        for node in NODES:
            device = stack.enter_context(blank_device(kubernetes))
            run("mkfs.ext4", "-q", device)
            node.run("mount", "--mkdir", device, DRIVE)
            node.run("sh", "-ec", f"chmod 777 {DRIVE}; touch {DRIVE}/model")
            for tag in (RELEASE, "next"):
                run(*node.ctr, "images", "tag", IMAGE, f"registry.example.com/akv:{tag}")
            run("kubectl", "label", "node", node.name, "nvidia.com/gpu.present=true")
            profile = node.path("/var/lib/kubelet/seccomp/no-io-uring.json")
            profile.parent.mkdir(exist_ok=True)
            profile.write_text(json.dumps(NO_IO_URING))
        stack.enter_context(deleting(release.namespace, log_dir))
        Runbook("Start the servers", release.namespace).step()
        upgrade(release, {"engine": TEST_ENGINE, **ONE_ENGINE_PER_NODE})
        yield release


def upgrade(release: Release, values: dict[str, Any]) -> None:
    release.helm("upgrade", "akv", CHART, "--reuse-values", "--values=-", stdin=json.dumps(values))
    wait_rolled_out(release)


def wait_rolled_out(release: Release) -> None:
    release.namespace.kubectl("rollout", "status", "daemonset/akv-server", f"--timeout={TIMEOUT}s")


def restart(release: Release) -> None:
    release.namespace.kubectl("rollout", "restart", "daemonset/akv-server")
    wait_rolled_out(release)


def engine_on(release: Release, node: Node) -> Pod:
    [engine] = [pod for pod in release.pods() if pod.node.name == node.name]
    return engine


@contextmanager
def serving_and_keeping_blocks(release: Release, nodes: list[Node]) -> Iterator[None]:
    """The engines of these nodes are under load, do not restart, and find their blocks afterwards."""
    engines = [engine_on(release, node) for node in nodes]
    prompts = [engine.store_prompt() for engine in engines]
    with release.under_load():
        yield
    for engine, prompt in zip(engines, prompts, strict=True):
        engine.wait_hit(prompt)
        totals = engine.call("/health")
        assert (totals["wrong"], totals["errors"], engine.restarts()["engine"]) == (0, 0, 0)


def test_server_has_no_privileges_and_leaves_other_files_alone(release: Release) -> None:
    servers = running_pods(release.namespace, "akv-gateway=akv")
    assert sorted(server.node.name for server in servers) == [node.name for node in NODES]
    for server in servers:
        process = server.process("akv")
        assert process.uids().effective == 10001
        assert f"CapBnd:\t{0:016x}" in Path(f"/proc/{process.pid}/status").read_text()
        assert server.node.run("stat", "--format=%u", DRIVE, f"{DRIVE}/model").split() == ["0", "0"]
        assert release.namespace.kubectl("exec", server.name, "--", "ls", DRIVE) == "akv-cache.akv.akv\n"
    assert not release.namespace.get("persistentvolumeclaims")["items"]


def test_upgrade_and_crash_keep_the_blocks(release: Release) -> None:
    with serving_and_keeping_blocks(release, NODES):
        Runbook("Upgrade the servers", release.namespace, TAG="next").step()
        server = release.pods()[0].gateway
        with server.expect_restart("akv"):
            server.process("akv").kill()


def test_server_waits_for_a_drive_that_is_not_mounted(release: Release) -> None:
    node = NODES[0]
    engine = engine_on(release, node)
    device = node.run("findmnt", "--noheadings", "--output=SOURCE", DRIVE).strip()

    def is_refused() -> bool:
        return "no longer mounted" in json.dumps(release.namespace.get("pod", engine.gateway.name)["status"])

    with serving_and_keeping_blocks(release, [node]):
        node.run("umount", DRIVE)
        release.namespace.kubectl("delete", "pod", engine.gateway.name)
        wait_for(is_refused, "the pod names the missing mount")
        assert not node.run("find", DRIVE, "-type", "f")
        node.run("mount", device, DRIVE)


def test_server_serves_and_exports_its_drives_without_io_uring(release: Release) -> None:
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    definition = {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": "podmonitors.monitoring.coreos.com"},
        "spec": {
            "group": "monitoring.coreos.com",
            "scope": "Namespaced",
            "names": {"kind": "PodMonitor", "plural": "podmonitors"},
            "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
        },
    }
    release.namespace.apply(definition)
    run("kubectl", "wait", "--for=condition=Established", "customresourcedefinitions", "--all")
    blocked = {"seccompProfile": {"type": "Localhost", "localhostProfile": "no-io-uring.json"}}
    with serving_and_keeping_blocks(release, NODES):
        upgrade(
            release, {"server": {"securityContext": blocked}, "monitoring": {"podMonitor": {"enabled": True}}}
        )
    assert "io_uring" in Runbook("Watch the servers", release.namespace).step()
    for engine in release.pods():
        assert engine.gateway.metric("xdp_service_status", DRIVE_METRICS_PORT) == 1


@pytest.mark.unavailable(None if MODEL else "AKV_TEST_MODEL names no model")
def test_vllm_is_verified_before_and_after_a_restart_that_allows_io_uring(
    kubernetes: Kubernetes, release: Release
) -> None:
    def verify() -> None:
        report = Runbook("Verify each engine", release.namespace).step()
        for check in ("connection", "source", "outputs"):
            assert len(re.findall(f"^{check} +passed", report, re.MULTILINE)) == len(NODES), report

    values = vllm.chart_values(Path(str(MODEL)), kubernetes.new_volume() / "vllm")
    values["engine"]["command"] = []
    upgrade(release, values)
    engines = release.pods()
    verify()
    assert [engine.metric(LOCAL_GETS) for engine in engines] == [0, 0]

    values = release.values()
    del values["server"]["securityContext"]
    release.helm("upgrade", "akv", CHART, "--values=-", stdin=json.dumps(values))
    Runbook("Allow io_uring", release.namespace).step()
    verify()
    wait_for(lambda: all(engine.metric(LOCAL_GETS) for engine in engines), "both nodes report local reads")
    assert [engine.restarts()["engine"] for engine in engines] == [0, 0]
    upgrade(release, {"engine": {**TEST_ENGINE, "args": [], "env": [], "volumeMounts": []}})


def test_devices_replace_the_directory(kubernetes: Kubernetes, release: Release) -> None:
    # The test nodes have one /dev, so only one of them can use the devices.
    node = NODES[0]
    with blank_device(kubernetes) as first, blank_device(kubernetes) as second:
        placement = {"nodeSelector": {"kubernetes.io/hostname": node.name}}
        upgrade(release, {"server": {"drives": [str(first), str(second)], "podSpec": placement}})
        with serving_and_keeping_blocks(release, [node]):
            restart(release)
        server = engine_on(release, node).gateway
        process = server.process("akv")
        assert process.uids().effective == 10001
        assert server.metric("xdp_service_status", DRIVE_METRICS_PORT) == 1
        report = Runbook("Watch the servers", release.namespace).step()
        assert re.search(r"local-reads +ok +on", report), report
        assert all(re.search(rf"drive {device} +ok", report) for device in (first, second)), report
