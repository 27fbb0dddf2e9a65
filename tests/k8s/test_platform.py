"""A cluster under a platform's rules: memory quotas, and an arbitrary user without an fsGroup.

A drain may take an hour here, so a test times out if an idle cluster or an uninstall waits for one.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.k8s.commands import CommandError, Namespace, wait_for
from tests.support.k8s.node import Kubernetes
from tests.support.k8s.release import SIDECARS, TEST_ENGINE, Release, install, keeps_blocks
from tests.support.k8s.runbook import Runbook
from tests.support.k8s.storage import SELECTOR, Storage, wait_settled

USER = 1000680000
AS_USER = {"securityContext": {"runAsUser": USER, "runAsGroup": 0}}
NO_FS_GROUP = {"podSecurityContext": {"fsGroup": None}}
CAP_IPC_LOCK = 14


def add_quota(namespace: Namespace) -> None:
    namespace.kubectl("create", "quota", "memory", "--hard=limits.memory=16Gi")
    wait_for(lambda: namespace.get("resourcequota", "memory")["status"], "the quota is in force")


@pytest.fixture(scope="module")
def cluster(kubernetes: Kubernetes, log_dir: Path) -> Iterator[Release]:
    namespace = Namespace("platform", "privileged")  # for RDMA
    add_quota(namespace)
    storage = {
        "enabled": True,
        "allowedNamespaces": ["tenant"],
        "drainSeconds": 3600,
        **AS_USER,
        **NO_FS_GROUP,
    }
    with install(Release(namespace), {"storage": storage, "engine": {"enabled": False}}, log_dir) as release:
        yield release


@pytest.fixture(scope="module")
def storage(cluster: Release) -> Storage:
    return Storage(cluster.namespace)


@pytest.fixture(scope="module")
def tenant(cluster: Release, log_dir: Path) -> Iterator[Release]:
    namespace = Namespace("tenant")
    add_quota(namespace)
    limits = {"limits": [{"type": "Container", "default": {"memory": "512Mi"}}]}
    namespace.apply({"apiVersion": "v1", "kind": "LimitRange", "metadata": {"name": "small"}, "spec": limits})
    namespace.kubectl("create", "configmap", "environment", "--from-literal=TEAM=blue")
    fields = {
        "envFrom": [{"configMapRef": {"name": "environment"}}],
        "lifecycle": {"postStart": {"exec": {"command": ["sh", "-c", "echo $TEAM >~/.cache/team"]}}},
    }
    values = {
        "replicas": 2,
        "engine": {**TEST_ENGINE, **AS_USER, **fields},
        "gateway": {**AS_USER, "config": {"memory_tier_size": 256 << 20}},
        "cluster": {"release": "akv", "namespace": "platform"},
        **NO_FS_GROUP,
    }
    with install(Release(namespace), values, log_dir) as release:
        release.wait_cards(3)
        yield release


def test_pods_are_admitted_and_share_blocks(tenant: Release, storage: Storage) -> None:
    assert len({storage.node(pod).name for pod in range(3)}) == 3
    pod = tenant.pods()[0]
    assert "fsGroup" not in tenant.namespace.get("pod", pod.name)["spec"]["securityContext"]
    assert {pod.process(name).uids().effective for name in ("engine", *SIDECARS)} == {USER}
    assert tenant.namespace.kubectl("exec", pod.name, "--", "sh", "-c", "cat ~/.cache/team") == "blue\n"
    tenant.assert_pods_share_blocks()


def test_exporter_has_no_private_key_but_its_own(cluster: Release) -> None:
    search = "grep --recursive --files-with-matches 'PRIVATE KEY\\|DHHC-1' /etc /run /var/lib; true"
    found = cluster.namespace.kubectl("exec", "akv-storage-0", "-c", "exporter", "--", "sh", "-c", search)
    assert {Path(path).parts[:3] for path in found.split()} == {("/", "run", "akv-exporter")}


def test_growing_keeps_the_blocks(cluster: Release, storage: Storage, tenant: Release) -> None:
    with keeps_blocks(tenant, tenant):
        with pytest.raises(CommandError, match="Grow the cards"):
            cluster.upgrade("storage.capacityGiB=2")
        runbook = Runbook("Grow the cards", cluster.namespace, GIB=2)
        assert runbook.step().count("patched") == 3
        runbook.step()
        wait_settled(storage, [tenant])
    assert [round(storage.card_stats(pod)["capacity"] / 2**30) for pod in range(3)] == [2, 2, 2]


def test_cards_of_the_rdma_profile_serve_tcp_without_a_device(
    cluster: Release, storage: Storage, tenant: Release
) -> None:
    with keeps_blocks(tenant, tenant):
        cluster.upgrade("profile=rdma,rdma.resource=example.com/rdma")
        wait_settled(storage, [tenant])
    manifest = cluster.namespace.get("pod", "akv-storage-0")
    assert manifest["status"]["podIP"] == manifest["status"]["hostIP"]
    card = storage.card_process(0)
    assert card.uids().effective == USER
    assert f"CapEff:\t{1 << CAP_IPC_LOCK:016x}" in Path(f"/proc/{card.pid}/status").read_text()


def test_uninstall_does_not_wait_for_busy_gateways(cluster: Release, tenant: Release) -> None:
    with tenant.under_load():
        tenant.assert_pods_share_blocks()
        cluster.helm("uninstall", "akv")
        wait_for(lambda: not cluster.namespace.get("pods", SELECTOR)["items"], "the storage pods are gone")
