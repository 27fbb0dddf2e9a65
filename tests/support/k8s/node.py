"""A single-node Kubernetes with cluster DNS. It must run inside tools/sandbox.

There is no kube-proxy, which changes machine-wide settings, so only headless Services and the API server's
can be reached. Resource limits and network policies are not enforced.
"""

from __future__ import annotations

import json
import secrets
import socket
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from controlplane.local.process import Process, find_program
from tests.support.k8s.commands import IMAGE, image, run, succeeds, wait_for

NODE_ADDRESS = "10.244.0.1"
CTR = ("ctr", "--namespace", "k8s.io")

_HOME = Path("/var/lib/kubernetes")
KUBECONFIG = _HOME / "kubeconfig"
_ETCD = "http://127.0.0.1:12379"
_BRIDGE = "cni0"
# The node owns the address of the Service `kubernetes`, and the API server listens on that Service's port.
_API_SERVICE_ADDRESS = "10.96.0.1"
_CONTAINERD = f"""
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.snapshotter.v1.aufs"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{image("pause")}"
disable_apparmor = true
disable_cgroup = true
restrict_oom_score_adj = true
cni = {{ bin_dir = "/usr/lib/cni", conf_dir = "{_HOME}/cni" }}
"""
_COREFILE = f"""
. {{
    bind {NODE_ADDRESS}
    kubernetes cluster.local {{
        kubeconfig {KUBECONFIG} test
    }}
}}
"""
_CNI = {
    "cniVersion": "1.0.0",
    "name": "pods",
    "type": "bridge",
    "bridge": _BRIDGE,
    "ipam": {
        "type": "host-local",
        "subnet": "10.244.0.0/24",
        "gateway": NODE_ADDRESS,
        "routes": [{"dst": "0.0.0.0/0"}],
    },
}
_KUBELET = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    # Only the sandbox can reach the kubelet.
    "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
    "authorization": {"mode": "AlwaysAllow"},
    "cgroupDriver": "cgroupfs",
    "cgroupsPerQOS": False,
    "clusterDNS": [NODE_ADDRESS],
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
    "volumePluginDir": f"{_HOME}/volume-plugins",
}
_API_SERVER_FLAGS = (
    f"--advertise-address={NODE_ADDRESS}",
    "--allow-privileged",
    "--authorization-mode=RBAC",
    f"--cert-dir={_HOME}",
    f"--etcd-servers={_ETCD}",
    "--kubelet-preferred-address-types=InternalIP",
    "--secure-port=443",
    "--service-account-issuer=https://kubernetes.default.svc",
    f"--service-account-key-file={_HOME}/service-account.key",
    f"--service-account-signing-key-file={_HOME}/service-account.key",
    "--service-cluster-ip-range=10.96.0.0/24",
    f"--token-auth-file={_HOME}/tokens.csv",
)
_ETCD_FLAGS = (
    f"--advertise-client-urls={_ETCD}",
    f"--data-dir={_HOME}/etcd",
    f"--listen-client-urls={_ETCD}",
    "--listen-peer-urls=http://127.0.0.1:12380",
)


@contextmanager
def run_node(log_dir: Path) -> Iterator[None]:
    """Start Kubernetes with the test images loaded. The caller must export `KUBECONFIG`."""
    _write_configuration()
    # Without a fixed MAC address, the bridge's changes whenever a pod comes or goes.
    run("ip", "link", "add", _BRIDGE, "address", "02:00:00:00:00:01", "up", "type", "bridge")
    for address in (f"{NODE_ADDRESS}/24", f"{_API_SERVICE_ADDRESS}/32"):
        run("ip", "address", "add", address, "dev", _BRIDGE)
    with ExitStack() as cleanup:

        def start(name: str, *arguments: str) -> Process:
            process = Process(name, [find_program(name), *arguments], log_dir / f"{name}.log")
            process.start()
            cleanup.callback(process.kill)
            return process

        start("etcd", *_ETCD_FLAGS)
        api_server = start("kube-apiserver", *_API_SERVER_FLAGS)
        _wait_ready(start("containerd", f"--config={_HOME}/containerd.toml"), *CTR, "version")
        _import_images(image("pause"), image("libraries"), IMAGE)
        _wait_ready(api_server, "kubectl", "get", "--raw=/readyz")
        kubeconfig = f"--kubeconfig={KUBECONFIG}"
        flags = (kubeconfig, "--leader-elect=false", "--secure-port=0")
        start("kube-controller-manager", *flags, f"--root-ca-file={_HOME}/apiserver.crt")
        start("kube-scheduler", *flags)
        start("coredns", f"-conf={_HOME}/Corefile")
        kubelet = start("kubelet", kubeconfig, f"--config={_HOME}/kubelet.json", f"--node-ip={NODE_ADDRESS}")
        _wait_ready(kubelet, "kubectl", "wait", "--for=condition=Ready", "nodes", "--all")
        yield


def add_volume(path: Path) -> None:
    """Offer a directory or a block device as a PersistentVolume to claims without a storage class."""
    node = {"key": "kubernetes.io/hostname", "operator": "In", "values": [socket.gethostname().lower()]}
    spec = {
        "accessModes": ["ReadWriteOnce"],
        "capacity": {"storage": "5Gi"},
        "local": {"path": str(path)},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [node]}]}},
        "volumeMode": "Block" if path.is_block_device() else "Filesystem",
    }
    metadata = {"name": uuid.uuid4().hex}
    manifest = {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": metadata, "spec": spec}
    run("kubectl", "create", "--filename=-", stdin=json.dumps(manifest))


def _wait_ready(process: Process, *command: str) -> None:
    def ready() -> bool:
        process.check()
        return succeeds(*command)

    wait_for(ready, f"{process.name} is ready; see {process.log_file}")


def _import_images(*images: str) -> None:
    archive = _HOME / "images.tar"
    run("podman", "save", "--multi-image-archive", "--output", archive, *images)
    run(*CTR, "images", "import", archive)
    archive.unlink()


def _write_configuration() -> None:
    token = secrets.token_hex()
    server = {"server": f"https://{NODE_ADDRESS}", "certificate-authority": f"{_HOME}/apiserver.crt"}
    kubeconfig = {
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "test", "cluster": server}],
        "users": [{"name": "admin", "user": {"token": token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
        "current-context": "test",
    }
    files = {
        "Corefile": _COREFILE,
        "cni/pods.conf": json.dumps(_CNI),
        "containerd.toml": _CONTAINERD,
        "kubeconfig": json.dumps(kubeconfig),
        "kubelet.json": json.dumps(_KUBELET),
        "service-account.key": run("openssl", "genrsa"),
        "tokens.csv": f"{token},admin,admin,system:masters\n",
    }
    (_HOME / "cni").mkdir(parents=True)
    for name, text in files.items():
        (_HOME / name).write_text(text)
