"""Kubernetes nodes on one machine, each with its own network, mounts, containerd and kubelet."""

from __future__ import annotations

import json
import os
import signal
import tempfile
import uuid
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from controlplane.base.programs import find_program
from tests.support.k8s.commands import IMAGE, TIMEOUT, image, run
from tests.support.k8s.control_plane import (
    BRIDGE,
    CONTROL_ADDRESS,
    KUBECONFIG,
    STORAGE_CLASS,
    Daemons,
    run_control_plane,
    wait_ready,
)

NODES_HOME = Path("/var/lib/nodes")
# The image under test by another name, to upgrade to.
NEXT_IMAGE = "localhost/akv:next"

_IMAGES = NODES_HOME / "images.tar"
# A released volume is not reused, so there must be enough volumes for all tests together.
_VOLUMES_PER_NODE = 24
# Advertised as a device plugin would, but there is no device.
_RDMA_STATUS = {"status": {"capacity": {"example.com/rdma": "8"}}}
_OWN_FOLDERS = (
    "/run",
    "/mnt",
    "/var/log",
    "/var/lib/akv-node",
    "/var/lib/cni",
    "/var/lib/containerd",
    "/var/lib/kubelet",
)
_CONTAINERD = f"""
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.snapshotter.v1.aufs"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{image("pause")}"
disable_apparmor = true
disable_cgroup = true
restrict_oom_score_adj = true
cni = {{ bin_dir = "/usr/lib/cni", conf_dir = "/var/lib/cni/conf" }}
"""
_KUBELET = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    # Only the sandbox can reach the kubelet.
    "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
    "authorization": {"mode": "AlwaysAllow"},
    "cgroupDriver": "cgroupfs",
    "cgroupsPerQOS": False,
    "clusterDNS": [CONTROL_ADDRESS],
    "clusterDomain": "cluster.local",
    "enforceNodeAllocatable": [],
    "evictionHard": {"memory.available": "0%", "nodefs.available": "0%", "imagefs.available": "0%"},
    "failSwapOn": False,
    # Without pod cgroups, the kubelet panics when it tries to resize a pod that was deleted by force.
    "featureGates": {"InPlacePodVerticalScaling": False, "KubeletInUserNamespace": True},
    "imageGCHighThresholdPercent": 100,
    "localStorageCapacityIsolation": False,
    "makeIPTablesUtilChains": False,
    "oomScoreAdj": 0,
    "resolvConf": "",
    "syncFrequency": "10s",  # how soon a changed Secret reaches the pods
    "volumePluginDir": "/var/lib/kubelet/volume-plugins",
}


class Node:
    """A node, as the tests reach it from outside its namespaces."""

    def __init__(self, name: str) -> None:
        self.name = name
        socket = self.path("/run/containerd/containerd.sock")
        self.ctr = ("ctr", f"--address={socket}", "--namespace=k8s.io")

    def path(self, path: str) -> Path:
        """Translate a path in one of the node's private folders to the path at which the test sees it."""
        return NODES_HOME / self.name / path.removeprefix("/")

    def run(self, *command: object) -> str:
        """Run a command with the node's mounts, and return its output. Raises CommandError."""
        return run("nsenter", f"--target={self.path('/run/holder.pid').read_text()}", "--mount", *command)

    def add_volumes(self, *paths: Path, claim: dict[str, str] | None = None) -> None:
        """Create volumes from directories or block devices.

        If `claim` is given, the volumes are reserved for the claim with that `namespace` and `name`.
        """
        here = {"key": "kubernetes.io/hostname", "operator": "In", "values": [self.name]}
        manifests = []
        for path in paths:
            spec = {
                "accessModes": ["ReadWriteOnce"],
                "capacity": {"storage": "5Gi"},
                "claimRef": claim,
                "local": {"path": str(path)},
                "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [here]}]}},
                "storageClassName": STORAGE_CLASS,
                "volumeMode": "Block" if path.is_block_device() else "Filesystem",
            }
            metadata = {"name": uuid.uuid4().hex}
            manifests.append(
                {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": metadata, "spec": spec}
            )
        run("kubectl", "create", "--filename=-", stdin="".join(map(json.dumps, manifests)))

    @contextmanager
    def cut_off(self) -> Iterator[None]:
        """Unplug the node's network. Its processes keep running."""
        run("ip", "link", "set", self.name, "down")
        try:
            yield
        finally:
            run("ip", "link", "set", self.name, "up")
            self.wait_condition("Ready")

    @contextmanager
    def ipv6_only(self) -> Iterator[None]:
        """Give new pods an IPv6 address instead of an IPv4 address. Only the node can reach these pods."""
        file = self.path("/var/lib/cni/conf/pods.conf")
        original = file.read_text()
        ipam = {"type": "host-local", "subnet": f"fd00:{self.name.removeprefix('node-')}::/64"}
        file.write_text(json.dumps(json.loads(original) | {"isGateway": True, "ipam": ipam}))
        try:
            yield
        finally:
            file.write_text(original)

    def wait_condition(self, condition: str) -> None:
        run("kubectl", "wait", f"--for=condition={condition}", f"node/{self.name}", f"--timeout={TIMEOUT}s")


class Kubernetes:
    """Starts and destroys the nodes of the test cluster."""

    def __init__(self, log_dir: Path, volumes: Path) -> None:
        self._log_dir = log_dir
        self._volumes = volumes
        self._daemons: dict[str, Daemons] = {}

    @property
    def nodes(self) -> list[Node]:
        return [Node(name) for name in sorted(self._daemons)]

    def new_volume(self) -> Path:
        """Return an empty directory that belongs to group 0."""
        path = Path(tempfile.mkdtemp(dir=self._volumes))
        path.chmod(0o770)
        return path

    def add_node(self, number: int) -> Node:
        """Start `node-NUMBER` with the test images and empty volumes, in 10.244.NUMBER.0/24."""
        node = Node(f"node-{number}")
        daemons = Daemons(self._log_dir / node.name)
        self._daemons[node.name] = daemons
        _write_configuration(node, number)
        enter = _create_namespaces(node, number, daemons)
        containerd = daemons.start("containerd", "--config=/run/containerd.toml", wrapper=enter)
        wait_ready(containerd, *node.ctr, "version")
        run(*node.ctr, "images", "import", _IMAGES)
        run(*node.ctr, "images", "tag", IMAGE, NEXT_IMAGE)
        flags = (f"--kubeconfig={KUBECONFIG}", "--config=/run/kubelet.json", f"--node-ip=10.244.{number}.1")
        wait_ready(daemons.start("kubelet", *flags, wrapper=enter), "kubectl", "get", "node", node.name)
        node.add_volumes(*(self.new_volume() for _ in range(_VOLUMES_PER_NODE)))
        run(
            "kubectl", "patch", "node", node.name, "--subresource=status", "--patch", json.dumps(_RDMA_STATUS)
        )
        node.wait_condition("Ready")
        return node

    def destroy(self, node: Node) -> None:
        """Cut the node's power, without telling the control plane."""
        run("ip", "link", "delete", node.name)
        tasks = run(*node.ctr, "tasks", "list").splitlines()[1:]
        self._daemons.pop(node.name).close()
        for task in tasks:
            _, pid, state = task.split()
            if state == "RUNNING":
                with suppress(ProcessLookupError):
                    os.kill(int(pid), signal.SIGKILL)


@contextmanager
def run_kubernetes(log_dir: Path, volumes: Path) -> Iterator[Kubernetes]:
    """Start three nodes. Engines run on the last two, so that a failure of the first kills no engine."""
    NODES_HOME.mkdir()
    run(
        "podman",
        "save",
        "--multi-image-archive",
        "--output",
        _IMAGES,
        image("pause"),
        image("libraries"),
        IMAGE,
    )
    with run_control_plane(log_dir):
        kubernetes = Kubernetes(log_dir, volumes)
        for number in (1, 2, 3):
            kubernetes.add_node(number)
        run("kubectl", "label", "nodes", "node-2", "node-3", "role=engines")
        yield kubernetes
        for node in kubernetes.nodes:
            kubernetes.destroy(node)


def _create_namespaces(node: Node, number: int, daemons: Daemons) -> tuple[str, ...]:
    """Create the node's Linux namespaces, and return the command prefix that enters them."""
    holder = daemons.start("unshare", "--mount", "--net", "--uts", "sleep", "infinity")
    wait_ready(holder, "grep", "--line-regexp", "sleep", f"/proc/{holder.pid}/comm")
    enter = (find_program("nsenter"), f"--target={holder.pid}", "--mount", "--net", "--uts")
    node.path("/run/holder.pid").write_text(str(holder.pid))
    run(*enter, "hostname", node.name)
    for folder in _OWN_FOLDERS:
        run(*enter, "mount", "--mkdir", "--bind", node.path(folder), folder)
    run(*enter, "mount", "--make-rshared", "/")
    peer = ("peer", "name", "uplink", "netns", holder.pid)
    run("ip", "link", "add", node.name, "master", BRIDGE, "up", "type", "veth", *peer)
    network = f"""
        link set lo up
        link add cni0 address 02:00:00:00:{number:02x}:01 up type bridge
        link set uplink master cni0 up
        address add 10.244.{number}.1/16 dev cni0
        route add default via {CONTROL_ADDRESS}
    """
    run(*enter, "ip", "-batch", "-", stdin=network)
    return enter


def _write_configuration(node: Node, number: int) -> None:
    ipam = {
        "type": "host-local",
        "subnet": "10.244.0.0/16",
        "rangeStart": f"10.244.{number}.2",
        "rangeEnd": f"10.244.{number}.254",
        "gateway": CONTROL_ADDRESS,
        "routes": [{"dst": "0.0.0.0/0"}],
    }
    cni = {"cniVersion": "1.0.0", "name": "pods", "type": "bridge", "bridge": "cni0", "ipam": ipam}
    for folder in (*_OWN_FOLDERS, "/var/lib/cni/conf"):
        node.path(folder).mkdir(parents=True)
    node.path("/var/lib/cni/conf/pods.conf").write_text(json.dumps(cni))
    node.path("/run/containerd.toml").write_text(_CONTAINERD)
    node.path("/run/kubelet.json").write_text(json.dumps(_KUBELET))
