"""The smallest install: one `restricted` storage pod on a block device, and a patch for a Deployment."""

from __future__ import annotations

import json
import os
import stat
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from tests.support.k8s.commands import TIMEOUT, Namespace, run
from tests.support.k8s.node import NODES_HOME, Kubernetes
from tests.support.k8s.release import CHART, TEST_ENGINE, Release, install
from tests.support.k8s.storage import Storage, uninstall

DISK_GROUP = 6
# Like the default profile of containerd 2, which is newer than the node's.
NO_IO_URING = {
    "defaultAction": "SCMP_ACT_ALLOW",
    "syscalls": [{"names": ["io_uring_setup", "io_uring_enter"], "action": "SCMP_ACT_ERRNO"}],
}


@pytest.fixture(scope="module")
def volumes(kubernetes: Kubernetes, tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    directory = tmp_path_factory.mktemp("one-host")
    run("truncate", "--size=1G", directory / "drive")
    loop = run("losetup", "--find", "--show", directory / "drive").strip()
    try:
        # A device file of its own gets the usual owner and mode, whether or not this machine runs udev.
        device = NODES_HOME / "drive"
        os.mknod(device, stat.S_IFBLK, os.stat(loop).st_rdev)
        os.chown(device, 0, DISK_GROUP)
        device.chmod(0o660)
        kubernetes.nodes[0].add_volumes(device)
        yield
        device.unlink()
    finally:
        run("losetup", "--detach", loop)


@pytest.fixture(scope="module")
def release(kubernetes: Kubernetes, volumes: None, log_dir: Path) -> Iterator[Release]:
    profile = kubernetes.nodes[0].path("/var/lib/kubelet/seccomp/no-io-uring.json")
    profile.parent.mkdir(exist_ok=True)
    profile.write_text(json.dumps(NO_IO_URING))
    values = yaml.safe_load((CHART / "examples/existing-deployment.yaml").read_text())
    values["storage"] |= {
        "persistence": {"volumeMode": "Block"},
        "podSecurityContext": {
            "supplementalGroups": [DISK_GROUP],
            "seccompProfile": {"type": "Localhost", "localhostProfile": profile.name},
        },
    }
    with install(Release(Namespace("one-host")), values, log_dir) as release:
        yield release
        # The kubelet holds the device with a loop device of its own, which would outlive the sandbox.
        uninstall(release)


def test_helm_test_stores_and_reads_a_block(release: Release) -> None:
    release.test()


def test_card_works_without_io_uring(release: Release) -> None:
    assert Storage(release.namespace).card_stats(0)["io_engine"] == "threads"


def test_patched_deployment_shares_blocks_that_outlive_the_storage_pod(release: Release) -> None:
    namespace = release.namespace
    security = yaml.safe_load((CHART / "values.yaml").read_text())["engine"]["securityContext"]
    container = TEST_ENGINE | {
        "name": "vllm",
        "securityContext": security | {"runAsUser": 3000, "runAsGroup": 3000},
        "readinessProbe": {"httpGet": {"path": "/health", "port": 8000}, "periodSeconds": 2},
    }
    template = {"metadata": {"labels": {"app": "own"}}, "spec": {"containers": [container]}}
    spec = {"replicas": 0, "selector": {"matchLabels": {"app": "own"}}, "template": template}
    namespace.apply(
        {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "own"}, "spec": spec}
    )
    patch = namespace.get("configmap", "akv-patch")["data"]["patch"]
    namespace.kubectl("patch", "deployment/own", "--patch", patch)
    namespace.kubectl("scale", "deployment/own", "--replicas=2")
    namespace.kubectl("rollout", "status", "deployment/own", f"--timeout={TIMEOUT}s")
    release.assert_pods_share_blocks()
    first, second = release.pods()
    prompt = first.store_prompt()
    namespace.kubectl("delete", "pod", "akv-storage-0")
    second.wait_hit(prompt)


def test_card_bypasses_the_page_cache_by_default(release: Release) -> None:
    assert "--direct" in Storage(release.namespace).card_process(0).cmdline()
