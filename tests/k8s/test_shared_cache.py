"""One `helm install` gives a shared cache on authenticated software cards."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from tests.support.k8s.commands import TIMEOUT, CommandError, Namespace
from tests.support.k8s.release import CHART, TEST_ENGINE, Release, install


@pytest.fixture(scope="module")
def release(kubernetes: None, log_dir: Path) -> Iterator[Release]:
    values = {"replicas": 2, "engine": TEST_ENGINE, "softcards": {"enabled": True}}
    with install(Namespace("shared-cache"), values, log_dir) as release:
        release.wait_cards(2)
        yield release


def test_pods_share_blocks(release: Release) -> None:
    release.assert_pods_share_blocks()


def test_card_rejects_a_host_without_the_key(release: Release) -> None:
    address = release.namespace.get("pod", "akv-card-0")["status"]["podIP"]
    identify = ("identify", f"--traddr={address}", "--nqn=nqn.2026-01.example.akv:shared-cache:akv:0")
    with pytest.raises(CommandError, match=r"(?i)auth"):
        release.namespace.kubectl("exec", "akv-card-1", "--", "akv-nvme", *identify)


def test_cards_move_and_scale_without_restarting_engines(release: Release) -> None:
    before = {pod.name: pod.restarts() for pod in release.pods()}
    release.namespace.kubectl("delete", "pod", "akv-card-0")  # it returns with another address
    release.upgrade("softcards.replicas=3")
    release.wait_cards(3)
    release.assert_pods_share_blocks()
    assert {pod.name: pod.restarts() for pod in release.pods()} == before


def test_patch_adds_the_gateway_to_an_existing_deployment(kubernetes: None, log_dir: Path) -> None:
    namespace = Namespace("existing", "baseline")
    container = TEST_ENGINE | {
        "name": "vllm",
        "securityContext": {"runAsUser": 2000, "runAsGroup": 2000},
        "readinessProbe": {"httpGet": {"path": "/health", "port": 8000}, "periodSeconds": 2},
    }
    template = {"metadata": {"labels": {"app": "own"}}, "spec": {"containers": [container]}}
    spec = {"replicas": 0, "selector": {"matchLabels": {"app": "own"}}, "template": template}
    namespace.apply(
        {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "own"}, "spec": spec}
    )
    values = yaml.safe_load((CHART / "examples/existing-deployment.yaml").read_text())
    with install(namespace, values, log_dir) as release:
        patch = namespace.get("configmap", "akv-patch")["data"]["patch"]
        namespace.kubectl("patch", "deployment/own", "--patch", patch)
        namespace.kubectl("scale", "deployment/own", "--replicas=2")
        namespace.kubectl("rollout", "status", "deployment/own", f"--timeout={TIMEOUT}s")
        release.assert_pods_share_blocks()


def test_persistent_card_keeps_blocks_when_its_pod_is_replaced(
    kubernetes: None, log_dir: Path, tmp_path: Path
) -> None:
    namespace = Namespace("persistent")
    tmp_path.chmod(0o777)  # fsGroup does not apply to host paths
    volume = {
        "capacity": {"storage": "1Gi"},
        "accessModes": ["ReadWriteOnce"],
        "hostPath": {"path": str(tmp_path)},
    }
    namespace.apply(
        {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "card"}, "spec": volume}
    )
    cards = {"enabled": True, "replicas": 1, "capacityMiB": 256, "persistence": {"enabled": True}}
    with install(namespace, {"engine": TEST_ENGINE, "softcards": cards}, log_dir) as release:
        [pod] = release.pods()
        prompt = pod.store_prompt()
        namespace.kubectl("delete", "pod", "akv-card-0")
        pod.wait_hit(prompt)
