"""Two `restricted` pods use a card cluster with mTLS, and keep verifying blocks while faults are injected."""

from __future__ import annotations

import json
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from tests.support.k8s.commands import TIMEOUT, Namespace, image, run, wait_for
from tests.support.k8s.engine import BLOCKS
from tests.support.k8s.node import CTR, NODE_ADDRESS
from tests.support.k8s.release import SIDECARS, TEST_ENGINE, Release, install
from tests.support.k8s.storage_host import SERVICE, StorageHost

# Longer than any probe of the chart takes to fail.
PROBE_WINDOW_SECONDS = 45
IDLE_SECONDS = 30
NEXT_IMAGE = "localhost/akv-gateway:next"


def apply_secret(namespace: Namespace, name: str, files: dict[str, str]) -> None:
    namespace.apply({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "stringData": files})


@pytest.fixture(scope="module")
def storage(kubernetes: None, log_dir: Path) -> Iterator[StorageHost]:
    host = StorageHost(log_dir / "storage-1")
    try:
        host.start()
        host.add_card(0)
        host.add_card(1)
        yield host
    finally:
        host.stop()


@pytest.fixture(scope="module")
def idle_release(storage: StorageHost, log_dir: Path) -> Iterator[Release]:
    run(*CTR, "images", "tag", image("gateway"), NEXT_IMAGE)
    namespace = Namespace("card-cluster")
    apply_secret(namespace, "tls", storage.issue_certificate("pods-1"))
    apply_secret(namespace, "cards", {"key": storage.dhchap_key})
    values = {
        "replicas": 2,
        "engine": TEST_ENGINE,
        "cluster": {"hosts": ["storage-1"], "tlsSecret": "tls"},
        "dhchap": {"existingSecret": "cards"},
        "podSpec": {"hostAliases": [{"ip": NODE_ADDRESS, "hostnames": ["storage-1"]}]},
    }
    with install(namespace, values, log_dir) as release:
        release.wait_cards(2)
        yield release


@pytest.fixture
def release(idle_release: Release) -> Iterator[Release]:
    """The release under load. Afterwards no engine may have restarted or seen a wrong block or an error."""
    for pod in idle_release.pods():
        pod.call("/start-load")
    yield idle_release
    idle_release.wait_cards(2)
    idle_release.assert_pods_share_blocks()
    assert [pod.restarts()["engine"] for pod in idle_release.pods()] == [0, 0]


@contextmanager
def undisturbed(release: Release, seconds: float = 0) -> Iterator[None]:
    """No container restarts and no pod leaves the Service during the block, or for `seconds` after it."""

    def state() -> list[object]:
        # Conditions have transition times, so they reveal even a short loss of readiness.
        pods = release.pods()
        return [
            (pod.restarts(), release.namespace.get("pod", pod.name)["status"]["conditions"]) for pod in pods
        ]

    wait_for(lambda: release.ready_endpoints() == 2, "both pods are in the Service")
    before = state()
    yield
    time.sleep(seconds)
    assert state() == before
    assert release.ready_endpoints() == 2


def test_idle_gateway_footprint(idle_release: Release) -> None:
    pod = idle_release.pods()[0]
    processes = [pod.process(name) for name in SIDECARS]
    for process in processes:
        process.cpu_percent()
    time.sleep(IDLE_SECONDS)
    percent = sum(process.cpu_percent() for process in processes)
    resident_mib = sum(process.memory_info().rss for process in processes) >> 20
    print(f"idle gateway, both containers: {percent:.1f} % of a core, {resident_mib} MiB resident")
    assert resident_mib < 200


def test_engine_of_another_user_shares_blocks(release: Release) -> None:
    pod = release.pods()[0]
    assert [pod.process(name).uids().effective for name in ("engine", *SIDECARS)] == [1000, 10001, 10001]
    release.assert_pods_share_blocks()


@pytest.mark.parametrize("container", SIDECARS)
@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "hung"])
def test_failed_container_restarts_alone(release: Release, container: str, fault: signal.Signals) -> None:
    pod = release.pods()[0]
    prompt = pod.store_prompt()
    with pod.expect_restart(container):
        pod.process(container).send_signal(fault)
        if container == "akv-control":
            assert pod.call(f"/get/{prompt}") == BLOCKS
    pod.wait_hit(prompt)


@pytest.mark.parametrize("container", SIDECARS)
def test_container_is_upgraded_in_place(release: Release, container: str) -> None:
    pod = release.pods()[1]
    prompt = pod.store_prompt()
    with pod.expect_restart(container):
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


def test_etcd_outage(release: Release) -> None:
    pod = release.pods()[0]
    prompt = pod.store_prompt()
    with undisturbed(release, PROBE_WINDOW_SECONDS):
        run("podman", "stop", SERVICE)
        release.wait_metric("xkv_gateway_cluster_answered", 0)
    release.assert_pods_share_blocks()
    with pod.expect_restart(*SIDECARS):
        for process in [pod.process(name) for name in SIDECARS]:
            process.kill()
    pod.wait_hit(prompt)  # from the saved plan
    run("podman", "start", SERVICE)
    release.wait_metric("xkv_gateway_cluster_answered", 1)


def test_outage_of_every_card(release: Release) -> None:
    with undisturbed(release, PROBE_WINDOW_SECONDS):
        run("podman", "kill", "card-0", "card-1")
        release.wait_cards(0)
    run("podman", "start", "card-0", "card-1")


def test_card_is_removed_and_another_added(release: Release, storage: StorageHost) -> None:
    with undisturbed(release):
        run("podman", "stop", "card-1")
        release.wait_cards(1)
        first, second = release.pods()
        prompt = first.store_prompt()
        storage.add_card(2)
        release.wait_cards(2)
        second.wait_hit(prompt)


def test_rolling_upgrade_keeps_the_cache(release: Release) -> None:
    old_pods = release.pods()
    prompt = old_pods[0].store_prompt()
    with ExitStack() as cleanup:
        followers = []
        for pod in old_pods:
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
