"""Two `restricted` pods use a storage host outside Kubernetes, with a certificate from a Secret."""

from __future__ import annotations

import json
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.k8s.commands import TIMEOUT, Namespace, run
from tests.support.k8s.control_plane import CONTROL_ADDRESS
from tests.support.k8s.engine import BLOCKS
from tests.support.k8s.node import NEXT_IMAGE, Kubernetes
from tests.support.k8s.release import SIDECARS, TEST_ENGINE, Release, install, undisturbed
from tests.support.k8s.storage_host import SERVICE, StorageHost

# Longer than the supervisor waits for a hung process.
OUTAGE_SECONDS = 25
IDLE_SECONDS = 15


def apply_secret(namespace: Namespace, name: str, files: dict[str, str]) -> None:
    namespace.apply({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "stringData": files})


@pytest.fixture(scope="module")
def storage(kubernetes: Kubernetes, log_dir: Path) -> Iterator[StorageHost]:
    host = StorageHost(log_dir / "storage-1")
    try:
        host.start()
        host.add_card(0)
        host.add_card(1)
        yield host
    finally:
        host.stop()


@pytest.fixture(scope="module")
def release(storage: StorageHost, log_dir: Path) -> Iterator[Release]:
    namespace = Namespace("external")
    apply_secret(namespace, "tls", storage.issue_certificate("pods-1"))
    apply_secret(namespace, "cards", {"key": storage.dhchap_key})
    values = {
        "replicas": 2,
        "engine": TEST_ENGINE,
        "cluster": {"hosts": ["storage-1"], "tlsSecret": "tls"},
        "dhchap": {"existingSecret": "cards"},
        "podSpec": {"hostAliases": [{"ip": CONTROL_ADDRESS, "hostnames": ["storage-1"]}]},
    }
    with install(Release(namespace), values, log_dir) as release:
        release.wait_cards(2)
        yield release


def test_idle_gateway_footprint(release: Release) -> None:
    pod = release.pods()[0]
    processes = [pod.process(name) for name in SIDECARS]
    for process in processes:
        process.cpu_percent()
    time.sleep(IDLE_SECONDS)
    percent = sum(process.cpu_percent() for process in processes)
    resident_mib = sum(process.memory_info().rss for process in processes) >> 20
    print(f"idle gateway, both containers: {percent:.1f} % of a core, {resident_mib} MiB resident")
    assert resident_mib < 200
    assert all(pod.first_process(name).memory_info().rss < 28 << 20 for name in SIDECARS), "the supervisors"


def test_engine_of_another_user_shares_blocks(release: Release) -> None:
    pod = release.pods()[0]
    assert [pod.process(name).uids().effective for name in ("engine", *SIDECARS)] == [2000, 10001, 10001]
    release.assert_pods_share_blocks()


@pytest.mark.parametrize("container", SIDECARS)
def test_container_is_upgraded_in_place(release: Release, container: str) -> None:
    pod = release.pods()[1]
    prompt = pod.store_prompt()
    with release.under_load(), pod.expect_restart(container):
        release.namespace.kubectl("set", "image", f"pod/{pod.name}", f"{container}={NEXT_IMAGE}")
    assert pod.containers()[container]["lastState"]["terminated"]["exitCode"] == 0
    pod.wait_hit(prompt)


def test_secret_is_replaced_without_a_restart(release: Release, storage: StorageHost) -> None:
    with undisturbed(release):
        # Revoking first proves that the gateways use the new certificate afterwards.
        storage.clustercli("pki", "revoke", "--name=pods-1")
        release.wait_metric("xkv_gateway_cluster_answered", 0)
        apply_secret(release.namespace, "tls", storage.issue_certificate("pods-2"))
        release.wait_metric("xkv_gateway_cluster_answered", 1)


def test_outage_of_etcd_and_then_of_every_card(release: Release) -> None:
    pod = release.pods()[0]
    prompt = pod.store_prompt()
    with undisturbed(release):
        run("podman", "stop", SERVICE)
        release.wait_metric("xkv_gateway_cluster_answered", 0)
        release.assert_pods_share_blocks()
        for process in [pod.process(name) for name in SIDECARS]:
            process.kill()
        pod.wait_hit(prompt)  # from the saved plan
        run("podman", "kill", "card-0", "card-1")
        release.wait_cards(0)
        processes = [pod.process(name) for name in SIDECARS]
        time.sleep(OUTAGE_SECONDS)
        assert [pod.process(name) for name in SIDECARS] == processes
        run("podman", "start", SERVICE, "card-0", "card-1")
        release.wait_metric("xkv_gateway_cluster_answered", 1)
        release.wait_cards(2)


def test_rolling_upgrade_keeps_the_cache(release: Release) -> None:
    old_pods = release.pods()
    prompt = old_pods[0].store_prompt()
    with ExitStack() as cleanup:
        followers = []
        for pod in old_pods:
            pod.call("/start-load")
            command = ["kubectl", "logs", "--follow", "--namespace", release.namespace.name, pod.name]
            followers.append(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
            cleanup.callback(followers[-1].kill)
        release.upgrade("image.tag=next")
        logs = [follower.communicate(timeout=TIMEOUT)[0] for follower in followers]
    for log in logs:
        [totals] = [json.loads(line) for line in log.splitlines() if line.startswith("{")]
        print(f"blocks in the life of a replaced pod: {totals}")
        assert (totals["wrong"], totals["errors"]) == (0, 0)
        assert totals["stored_at_exit"] == BLOCKS, "the gateway outlives the engine"
    for pod in release.pods():
        pod.wait_hit(prompt)
