"""docs/guide/kubernetes.md on two nodes. The tests share one DaemonSet of `akv serve`, and run in order."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
from akv_client._version import RELEASE

from bench.drives import loop_device
from tests.support.k8s import vllm
from tests.support.k8s.commands import IMAGE, TIMEOUT, CommandError, Namespace, run, wait_for
from tests.support.k8s.node import Kubernetes, Node
from tests.support.k8s.release import CHART, TEST_ENGINE, Pod, Release, deleting, running_pods
from tests.support.k8s.runbook import Runbook

MODEL = os.environ.get("AKV_TEST_MODEL")
NODES = [Node("node-2"), Node("node-3")]
DRIVE = "/mnt/nvme"
STATE = "/var/lib/akv-node/akv/akv"
RUNTIME = "/run/akv-node/akv/akv"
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
        for node in kubernetes.nodes:
            for tag in (RELEASE, "next"):
                run(*node.ctr, "images", "tag", IMAGE, f"registry.example.com/akv:{tag}")
        for node in NODES:
            device = stack.enter_context(blank_device(kubernetes))
            run("mkfs.ext4", "-q", device)
            node.run("mount", "--mkdir", device, DRIVE)
            node.run("sh", "-ec", f"chmod 777 {DRIVE}; touch {DRIVE}/model")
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


def servers(release: Release) -> list[Pod]:
    return running_pods(release.namespace, "akv-gateway=akv")


def server_on(release: Release, node: Node) -> Pod:
    [server] = wait_for(
        lambda: [pod for pod in servers(release) if pod.node.name == node.name], f"{node.name} has a server"
    )
    return server


def replace_server(release: Release, node: Node) -> Pod:
    release.namespace.kubectl("delete", "pod", server_on(release, node).name)
    return server_on(release, node)


def wait_volume_refused(release: Release, server: Pod) -> None:
    selector = f"--field-selector=involvedObject.name={server.name},reason=FailedMount"
    wait_for(
        lambda: DRIVE in release.namespace.kubectl("get", "events", selector), f"the kubelet awaits {DRIVE}"
    )


def wait_logged(release: Release, server: Pod, text: str) -> None:
    def is_logged() -> bool:
        with suppress(CommandError):  # The container may not have started.
            return text in release.namespace.kubectl("logs", server.name, "--container=wait-for-drives")
        return False

    wait_for(is_logged, f"{server.name} logs {text!r}")


def mount_xfs(kubernetes: Kubernetes, node: Node, directory: str, *options: str) -> None:
    """Mount a new file system. Unlike ext4, XFS fails even `stat` after it has shut down."""
    with blank_device(kubernetes) as device:  # The kernel keeps the device until it is unmounted.
        run("mkfs.xfs", "-q", device)
        node.run("mount", "--mkdir", *options, device, directory)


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
    assert sorted(server.node.name for server in servers(release)) == [node.name for node in NODES]
    for server in servers(release):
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


def test_lower_capacity_keeps_the_blocks_until_it_is_confirmed(release: Release) -> None:
    with serving_and_keeping_blocks(release, NODES):
        upgrade(release, {"server": {"extraArgs": ["--capacity=512M"]}})
    for server in servers(release):
        assert "change-unconfirmed" in server.alarms()
        assert not any(server.restarts().values())
    prompts = [engine.store_prompt() for engine in release.pods()]
    release.confirm_changes(len(NODES))
    wait_rolled_out(release)
    for engine, prompt in zip(release.pods(), prompts, strict=True):
        engine.wait_hit(engine.store_prompt())
        assert engine.call(f"/get/{prompt}") == 0
        assert "change-unconfirmed" not in engine.gateway.alarms()


def test_added_and_removed_drives_need_a_confirmation(kubernetes: Kubernetes, release: Release) -> None:
    for node in NODES:
        mount_xfs(kubernetes, node, "/mnt/second")
    # Both drives have the capacity of the previous test, and so form one card.
    for drives in (f"{DRIVE},/mnt/second", DRIVE):
        for engine in release.pods():
            engine.store_prompt()  # An empty card would need no confirmation.
        release.upgrade(f"server.drives={{{drives}}}", "--wait=false")
        release.confirm_changes(len(NODES))
        wait_rolled_out(release)
    # The drive keeps its small size. Later tests add larger drives, which become cards of their own.
    upgrade(release, {"server": {"extraArgs": []}})


def test_server_waits_for_a_drive_that_is_not_mounted(release: Release) -> None:
    node = NODES[0]
    engine = engine_on(release, node)
    device = node.run("findmnt", "--noheadings", "--output=SOURCE", DRIVE).strip()

    with serving_and_keeping_blocks(release, [node]):
        node.run("umount", DRIVE)
        release.namespace.kubectl("delete", "pod", engine.gateway.name)
        wait_logged(release, engine.gateway, "no longer mounted")
        assert not node.run("find", DRIVE, "-type", "f")
        node.run("mount", device, DRIVE)


def test_new_node_waits_for_its_drive(kubernetes: Kubernetes, release: Release) -> None:
    node = Node("node-1")
    run("kubectl", "label", "node", node.name, "nvidia.com/gpu.present=true")
    server = server_on(release, node)
    wait_volume_refused(release, server)
    node.run("mkdir", DRIVE)
    wait_logged(release, server, "on the system disk")
    assert not node.run("ls", DRIVE)
    mount_xfs(kubernetes, node, DRIVE)
    wait_rolled_out(release)
    assert not any(server.restarts().values())


def test_init_container_writes_only_to_the_drive_and_akvs_folders(release: Release) -> None:
    """Threat model: unless the drives' common directory is `/`, the init container cannot write outside that
    directory and the release's folders, reach the container runtime's socket, or replace the server's state
    folder or the engines' socket folder with a link.
    """
    node = Node("node-1")
    device = node.run("findmnt", "--noheadings", "--output=SOURCE", DRIVE).strip()
    node.run("mount", "--mkdir", "--bind", DRIVE, "/mnt/other")
    node.run("umount", DRIVE)  # The init container keeps running while it waits.
    server = replace_server(release, node)
    wait_logged(release, server, "no longer mounted")

    def as_init(*command: str) -> str:
        return release.namespace.kubectl("exec", server.name, "--container=wait-for-drives", "--", *command)

    mounts = as_init("findmnt", "--list", "--noheadings", "--options=rw", "--output=TARGET").split()
    assert {path.removeprefix("/node") for path in mounts if path.startswith("/node")} == {
        DRIVE,
        STATE,
        f"{STATE}/state",
        RUNTIME,
        f"{RUNTIME}/socket",
    }
    for folder in (DRIVE, STATE, RUNTIME):
        as_init("touch", f"/node{folder}/written")
        node.run("rm", f"{folder}/written")
    for folder in (
        "/tmp",
        "/dev/shm",
        "/run",
        "/var/lib/kubelet",
        "/mnt/other",
        f"{DRIVE}/..",
        f"{STATE}/..",
    ):
        with pytest.raises(CommandError, match=r"Read-only file system|No such file"):
            as_init("touch", f"/node{folder}/written")
    assert not as_init("find", "/node", "-name", "containerd.sock")
    for folder in (f"{STATE}/state", f"{RUNTIME}/socket"):
        with pytest.raises(CommandError, match="busy"):
            as_init("mv", f"/node{folder}", f"/node{folder}.old")

    node.run("mount", device, DRIVE)
    node.run("umount", "/mnt/other")
    wait_rolled_out(release)


def test_server_starts_once_its_only_drive_is_replaced(kubernetes: Kubernetes, release: Release) -> None:
    node = Node("node-1")
    node.run("xfs_io", "-x", "-c", "shutdown", DRIVE)
    server = replace_server(release, node)
    wait_volume_refused(release, server)
    node.run("umount", DRIVE)
    mount_xfs(kubernetes, node, DRIVE, "--read-only")
    wait_logged(release, server, "Read-only file system")
    node.run("umount", DRIVE)
    mount_xfs(kubernetes, node, DRIVE)
    # The init container would exit by itself after ten minutes.
    server.first_process("wait-for-drives").terminate()
    wait_rolled_out(release)
    assert server_on(release, node).name == server.name


def test_upgrade_passes_a_node_that_is_down(release: Release) -> None:
    node = Node("node-1")

    def upgraded() -> bool:
        pods = release.namespace.get("pods", "--selector=upgraded=yes")["items"]
        ready = [status["ready"] for pod in pods for status in pod["status"].get("containerStatuses", [])]
        return ready.count(True) == len(NODES)

    with node.cut_off():
        node.wait_condition("Ready=Unknown")
        release.upgrade("server.podLabels.upgraded=yes", "--wait=false")
        wait_for(upgraded, "the other nodes are upgraded")
        run("kubectl", "label", "node", node.name, "nvidia.com/gpu.present-")
    wait_for(lambda: len(servers(release)) == len(NODES), "the node has no server")
    wait_rolled_out(release)


def test_ipv6_pods_pass_their_probes_and_helm_test_has_a_secret(release: Release) -> None:
    content = f'--from-literal=secrets.yaml=payroll: "{"ab" * 32}"'
    release.namespace.kubectl("create", "secret", "generic", "tenants", content)
    with NODES[0].ipv6_only(), NODES[1].ipv6_only():
        # These pods reach neither DNS nor each other, which must not keep a sharing server from serving.
        upgrade(release, {"gateway": {"namespaceSecrets": "tenants"}, "server": {"share": True}})
        for server in servers(release):
            assert ":" in release.namespace.get("pod", server.name)["status"]["podIP"]
        release.test()
    upgrade(release, {"gateway": {"namespaceSecrets": ""}, "server": {"share": False}})


def test_server_serves_beside_unavailable_directories(kubernetes: Kubernetes, release: Release) -> None:
    new = [
        "/mnt/missing/drive",
        "/mnt/unmounted",
        "/mnt/system",
        "/mnt/read-only",
        "/mnt/dead",
        "/mnt/outside",
    ]
    for node in NODES:
        node.run("mkdir", "/mnt/unmounted")
        # On a test node, akv's state directory and `/` are on different file systems.
        node.run("mount", "--mkdir", "--bind", "/usr/share", "/mnt/system")
        mount_xfs(kubernetes, node, "/run/outside")
        node.run("ln", "--symbolic", "/run/outside", "/mnt/outside")
        mount_xfs(kubernetes, node, "/mnt/read-only", "--read-only")
        mount_xfs(kubernetes, node, "/mnt/dead")
        mount_xfs(kubernetes, node, "/mnt/disks/used")
        node.run("ln", "--symbolic", "/mnt/disks/used", "/mnt/used")
    upgrade(release, {"server": {"drives": [DRIVE, "/mnt/used"]}})
    for node in NODES:
        assert node.run("ls", "/mnt/disks/used/akv-cache.akv.akv")
        for directory in ("/mnt/dead", "/mnt/used"):
            node.run("xfs_io", "-x", "-c", "shutdown", directory)
    upgrade(release, {"server": {"drives": [DRIVE, "/mnt/used", *new]}})
    for engine in release.pods():
        engine.wait_hit(engine.store_prompt())
        assert not engine.node.run("ls", "/mnt/unmounted")
        wait_logged(release, engine.gateway, 'drive=/mnt/system reason="the directory is on the system disk')
        alarms = engine.gateway.alarms()
        assert engine.metric("akv_drive_state") == len([DRIVE, "/mnt/used", *new])
        assert all(directory in alarms for directory in ("/mnt/used", *new)), alarms


def test_server_serves_beside_a_missing_drive_in_the_root_directory(release: Release) -> None:
    upgrade(release, {"server": {"drives": [DRIVE, "/missing", "/mnt/outside"]}})
    for engine in release.pods():
        engine.wait_hit(engine.store_prompt())
        assert "/missing" in engine.gateway.alarms()
        assert engine.node.run("ls", "/run/outside/akv-cache.akv.akv")
    upgrade(release, {"server": {"drives": [DRIVE]}})


def test_users_init_container_provides_the_only_drive_as_a_link(release: Release) -> None:
    container = {
        "name": "provide",
        "image": IMAGE,
        "command": ["ln", "--symbolic", "--force", "--no-target-directory", DRIVE, "/mnt/provided"],
        "securityContext": {"runAsUser": 0},
        "volumeMounts": [{"name": "mnt", "mountPath": "/mnt"}],
    }
    volume = {"name": "mnt", "hostPath": {"path": "/mnt"}}
    values = {"drives": ["/mnt/provided"], "initContainers": [container], "volumes": [volume]}
    upgrade(release, {"server": values})
    for engine in release.pods():
        engine.wait_hit(engine.store_prompt())
    upgrade(release, {"server": {"drives": [DRIVE], "initContainers": [], "volumes": []}})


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
    assert "Local reads: on" in Runbook("Watch the servers", release.namespace).step()
    for engine in release.pods():
        assert engine.gateway.metric("xdp_service_status") == 1


def test_sharing_keeps_the_blocks_and_an_upgrade_keeps_the_secret(release: Release) -> None:
    writer, reader = release.pods()
    prompt = writer.store_prompt()
    assert reader.call(f"/get/{prompt}") == 0
    with serving_and_keeping_blocks(release, NODES):
        Runbook("Share the drives between nodes", release.namespace).step()
    reader.wait_hit(prompt)

    def secret_and_pods() -> object:
        return release.namespace.get("secret", "akv-peers")["data"], [pod.name for pod in servers(release)]

    before = secret_and_pods()
    upgrade(release, {})
    assert secret_and_pods() == before


def test_shared_blocks_are_encrypted_unless_plain_tcp_is_allowed(release: Release) -> None:
    runbook = Runbook("Allow plain TCP", release.namespace)
    assert not release.exposes_blocks()
    upgrade(release, {"server": {"updateStrategy": {"rollingUpdate": {"maxUnavailable": 1}}}})
    for allowed in (True, False):
        with serving_and_keeping_blocks(release, NODES):
            runbook.step()
        assert release.exposes_blocks() == allowed
    upgrade(release, {"server": {"updateStrategy": {"rollingUpdate": {"maxUnavailable": 2}}}})


def test_sharing_on_the_hosts_network_with_an_existing_secret_is_turned_off(release: Release) -> None:
    writer, reader = release.pods()
    prompt = writer.store_prompt()
    with serving_and_keeping_blocks(release, NODES):
        Runbook("Provide the secret yourself", release.namespace).step()
        upgrade(release, {"server": {"podSpec": {"hostNetwork": True}}})
        reader.wait_hit(prompt)
        upgrade(
            release, {"server": {"share": False, "existingSecret": "", "podSpec": {"hostNetwork": False}}}
        )
    assert reader.call(f"/get/{writer.store_prompt()}") == 0


@pytest.fixture(scope="module")
def vllm_values(kubernetes: Kubernetes) -> dict[str, Any]:
    values = vllm.chart_values(Path(str(MODEL)), kubernetes.new_volume() / "vllm")
    values["engine"]["command"] = []
    return values


@pytest.mark.unavailable(None if MODEL else "AKV_TEST_MODEL names no model")
def test_vllm_is_verified_before_and_after_a_restart_that_allows_io_uring(
    release: Release, vllm_values: dict[str, Any]
) -> None:
    def verify() -> None:
        report = Runbook("Verify each engine", release.namespace).step()
        for check in ("connection", "source", "outputs"):
            assert len(re.findall(f"^{check} +passed", report, re.MULTILINE)) == len(NODES), report

    upgrade(release, vllm_values)
    engines = release.pods()
    verify()
    wait_for(lambda: all(engine.metric(LOCAL_GETS) for engine in engines), "local reads without io_uring")

    values = release.values()
    del values["server"]["securityContext"]
    release.helm("upgrade", "akv", CHART, "--values=-", stdin=json.dumps(values))
    wait_rolled_out(release)
    verify()
    wait_for(lambda: all(engine.metric(LOCAL_GETS) for engine in engines), "both nodes report local reads")
    assert [engine.restarts()["engine"] for engine in engines] == [0, 0]


@pytest.mark.unavailable(None if MODEL else "AKV_TEST_MODEL names no model")
def test_vllm_restores_from_another_node_before_and_after_a_rolling_restart(
    release: Release, vllm_values: dict[str, Any]
) -> None:
    def verify() -> None:
        release.wait_cards(len(NODES))
        report = Runbook("Verify the sharing", release.namespace).step()
        for check in ("connection", "fingerprints", "source", "outputs", "sharing"):
            assert re.search(f"^{check} +passed", report, re.MULTILINE), report

    one_at_a_time = {"rollingUpdate": {"maxUnavailable": 1}}
    upgrade(release, {**vllm_values, "server": {"share": True, "updateStrategy": one_at_a_time}})
    release.wait_cards(len(NODES))
    writer, reader = (engine_on(release, node) for node in NODES)
    computed = vllm.complete(writer, "before the restart")
    verify()
    restart(release)
    verify()
    restored = vllm.complete(reader, "before the restart")
    assert restored.text == computed.text
    assert restored.cached_tokens >= computed.prompt_tokens - vllm.BLOCK_TOKENS
    assert [engine.restarts()["engine"] for engine in (writer, reader)] == [0, 0]
    upgrade(release, {"engine": {**TEST_ENGINE, "args": [], "env": [], "volumeMounts": []}})


def test_devices_replace_the_directory(kubernetes: Kubernetes, release: Release) -> None:
    # The test nodes have one /dev, so only one of them can use the devices.
    node = NODES[0]
    with blank_device(kubernetes) as first, blank_device(kubernetes) as second:
        placement = {"nodeSelector": {"kubernetes.io/hostname": node.name}}
        upgrade(release, {"server": {"drives": [str(first), str(second)], **placement}})
        with serving_and_keeping_blocks(release, [node]):
            restart(release)
        server = engine_on(release, node).gateway
        process = server.process("akv")
        assert process.uids().effective == 10001
        assert server.metric("xdp_service_status") == 1
        report = Runbook("Watch the servers", release.namespace).step()
        assert all(re.search(rf"in use: .*{device}\b", report) for device in (first, second)), report
        status = json.loads(release.namespace.kubectl("exec", server.name, "--", "akv", "status", "--json"))
        [check] = [check for check in status["checks"] if check["name"] == "local-reads"]
        assert (check["result"], check["text"].partition(",")[0]) == ("ok", "on")
