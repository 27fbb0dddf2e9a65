"""Gateways fail in both modes, under verified load and with the default back-off of the kubelet."""

from __future__ import annotations

import stat
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest
import yaml

from tests.support.k8s.commands import TIMEOUT, CommandError, Namespace, wait_for
from tests.support.k8s.engine import BLOCKS
from tests.support.k8s.faults import crash_loop, hang
from tests.support.k8s.release import SIDECARS, TEST_ENGINE, Pod, Release, install, running_pods, undisturbed
from tests.support.paths import REPO_ROOT

MODES = ["sidecar", "daemonset"]
NODE_FOLDER = "/run/akv-node/daemonset/akv"
CAP_IPC_LOCK = 14


@pytest.fixture(params=MODES)
def release(request: pytest.FixtureRequest) -> Release:
    found: Release = request.getfixturevalue(request.param)
    return found


@contextmanager
def invalid_configuration(release: Release) -> Iterator[None]:
    current = release.namespace.get("configmap", "akv-config")
    metadata = {key: current["metadata"][key] for key in ("name", "labels", "annotations")}
    valid = current["data"]["gateway.yaml"]

    def write(text: str) -> None:
        # Any other field manager would conflict with a later `helm upgrade`.
        manifest = current | {"metadata": metadata, "data": {"gateway.yaml": text}}
        release.namespace.apply(manifest, "--server-side", "--field-manager=helm")

    write(f"{valid}\nmisspelled: 1\n")
    try:
        yield
    finally:
        write(valid)


def require_process(pod: Pod, container: str) -> None:
    if container == "akv-control" and container not in pod.gateway.containers():
        pytest.skip("akv serve runs the control loop in its own process")


@pytest.mark.parametrize("container", SIDECARS)
def test_process_crash_loops(release: Release, container: str) -> None:
    pod = release.pods()[0]
    require_process(pod, container)
    prompt, started = pod.store_prompt(), pod.metric("xkv_gateway_start_time_seconds")
    with undisturbed(release):
        if container == "akv-control":
            pod.process(container).kill()
            assert pod.call(f"/get/{prompt}") == BLOCKS
        crash_loop(pod, container)
        pod.wait_hit(prompt)
    assert pod.metric("xkv_gateway_start_time_seconds") != started, "AkvGatewayRestarting sees it"
    assert not any(pod.gateway.restarts().values())


@pytest.mark.parametrize("container", SIDECARS)
def test_process_hangs(release: Release, container: str) -> None:
    pod = release.pods()[1]
    require_process(pod, container)
    prompt = pod.store_prompt()
    with undisturbed(release):
        if container == "akv-control":
            pod.process(container).suspend()
            assert pod.call(f"/get/{prompt}") == BLOCKS
        hang(pod, container)
        pod.wait_hit(prompt)
    assert not any(pod.gateway.restarts().values())


def test_pods_start_with_an_invalid_configuration(release: Release, sidecar: Release) -> None:
    prompt = release.pods()[0].store_prompt()

    def crash_looping() -> bool:
        with suppress(CommandError):  # The DaemonSet's container may start after the engines.
            if release is not sidecar:
                return "misspelled" in release.namespace.kubectl("logs", "--previous", pod.gateway.name)
            logs = (release.namespace.kubectl("logs", pod.name, "-c", name) for name in SIDECARS)
            return all("misspelled" in log and log.count('"exit_code": 2') >= 5 for log in logs)
        return False

    with ExitStack() as broken:
        broken.enter_context(invalid_configuration(release))
        if release is sidecar:  # The DaemonSet reads the ConfigMap only when it starts.
            release.wait_metric("xkv_gateway_config_last_reload_successful", 0)
        release.namespace.kubectl("delete", "pods", "--all")
        wait_for(lambda: release.ready_endpoints() == 2, "the new engines are in their Service")
        pod = release.pods()[0]
        with undisturbed(release):
            wait_for(crash_looping, "the gateway fails repeatedly")
            assert pod.call(f"/get/{prompt}") == 0
            broken.close()
            release.wait_cards(3)
            pod.wait_hit(prompt)


@pytest.mark.parametrize("mode", MODES)
def test_engine_starts_without_a_cluster(daemonset: Release, log_dir: Path, mode: str) -> None:
    """The engine also does not reach the gateway that another release has on its node."""
    prompt = daemonset.pods()[0].store_prompt()
    values = {"engine": TEST_ENGINE, "cluster": {"release": "absent"}, "gateway": {"mode": mode}}
    release = Release(Namespace(f"no-cluster-{mode}", "privileged"))
    # The DaemonSet's pods are not ready without a card.
    with install(release, values, log_dir, "--wait=false"):
        wait_for(release.ready_endpoints, "the engine is in its Service")
        release.wait_metric("xkv_gateway_cluster_answered", 0)
        [pod] = release.pods()
        assert release.ready_endpoints() == 1
        assert pod.call(f"/get/{prompt}") == 0
    daemonset.pods()[1].wait_hit(prompt)


def test_nodes_gateway_is_replaced_under_running_engines(daemonset: Release) -> None:
    pod = daemonset.pods()[0]
    prompt, old_gateway = pod.store_prompt(), pod.gateway.name
    state_file = pod.node.path("/var/lib/akv-node/daemonset/akv/state/server/host_uuid")
    state = state_file.read_text()
    with undisturbed(daemonset):
        daemonset.upgrade("gateway.config.io_timeout_strikes=4")
        daemonset.namespace.kubectl("rollout", "status", "daemonset/akv-server", f"--timeout={TIMEOUT}s")
        assert pod.gateway.name != old_gateway
        pod.wait_hit(prompt)
        dataplane = pod.process("akv-dataplane")
        # The next pod may start while this one still runs.
        daemonset.namespace.kubectl("delete", "pod", pod.gateway.name, "--force")
        wait_for(lambda: not dataplane.is_running(), "the old dataplane has exited")
        pod.wait_hit(prompt)
    assert state_file.read_text() == state


def test_only_pods_that_mount_the_folder_reach_the_nodes_gateway(daemonset: Release) -> None:
    node_folder = daemonset.pods()[0].node.path(NODE_FOLDER)
    folder = node_folder.stat()
    assert (folder.st_uid, stat.S_IMODE(folder.st_mode)) == (0, 0o700)
    assert [path.name for path in (node_folder / "socket").iterdir()] == ["gateway.sock"]
    pod = daemonset.pods()[0]
    processes = (pod.gateway.first_process("akv"), pod.process("akv-dataplane"))
    assert [process.uids().effective for process in processes] == [10001, 10001]


def test_restricted_pod_of_another_namespace_uses_the_nodes_gateway(daemonset: Release) -> None:
    namespace = Namespace("engines")
    claim = (REPO_ROOT / "deploy/kubernetes/socket-volume.yaml").read_text()
    for manifest in yaml.safe_load_all(claim.replace("/run/akv-node/akv/akv", NODE_FOLDER)):
        namespace.apply(manifest)
    spec = daemonset.namespace.get("deployment", "akv")["spec"]["template"]["spec"] | {"securityContext": {}}
    spec["volumes"][0] = {"name": "akv-socket", "persistentVolumeClaim": {"claimName": "akv-socket"}}
    metadata = {"name": "engine", "labels": {"app": "engine"}}
    try:
        namespace.apply({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec})
        namespace.kubectl("wait", "--for=condition=Ready", "pod/engine", f"--timeout={TIMEOUT}s")
        [pod] = running_pods(namespace, "app=engine")
        pod.wait_hit(daemonset.pods()[0].store_prompt())
    finally:
        namespace.kubectl("delete", "namespace/engines", "pv/akv-socket-engines", "--wait=false")


def test_rdma_profile_can_lock_memory_and_falls_back_to_tcp(daemonset: Release) -> None:
    pod = daemonset.pods()[0]
    prompt = pod.store_prompt()
    with undisturbed(daemonset):
        for settings, capabilities in [("profile=rdma", 1 << CAP_IPC_LOCK), ("profile=tcp", 0)]:
            daemonset.upgrade(f"{settings},rdma.resource=example.com/rdma")
            daemonset.namespace.kubectl("rollout", "status", "daemonset/akv-server", f"--timeout={TIMEOUT}s")
            status = Path(f"/proc/{pod.process('akv-dataplane').pid}/status").read_text()
            assert f"CapEff:\t{capabilities:016x}" in status
            pod.wait_hit(prompt)
