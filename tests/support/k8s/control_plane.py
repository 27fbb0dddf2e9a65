"""Kubernetes' control plane and cluster DNS. They must run inside tools/sandbox.

kube-proxy does not run, because it changes machine-wide settings. Only headless Services and the API server's
Service are therefore reachable. Resource limits and network policies are not enforced.
"""

from __future__ import annotations

import json
import secrets
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from akv.cli.local.process import Process
from controlplane.base.programs import find_program
from tests.support.k8s.commands import run, succeeds, wait_for

CONTROL_ADDRESS = "10.244.0.1"
BRIDGE = "nodes"
STORAGE_CLASS = "local"

_HOME = Path("/var/lib/kubernetes")
KUBECONFIG = _HOME / "kubeconfig"
_ETCD = "http://127.0.0.1:12379"
# The bridge has the address of the Service `kubernetes`, and the API server listens on that Service's port.
_API_SERVICE_ADDRESS = "10.96.0.1"
_COREFILE = f"""
. {{
    bind {CONTROL_ADDRESS}
    kubernetes cluster.local {{
        kubeconfig {KUBECONFIG} test
    }}
}}
"""
_STORAGE_CLASS = {
    "apiVersion": "storage.k8s.io/v1",
    "kind": "StorageClass",
    "metadata": {
        "name": STORAGE_CLASS,
        "annotations": {"storageclass.kubernetes.io/is-default-class": "true"},
    },
    "provisioner": "kubernetes.io/no-provisioner",
    "allowVolumeExpansion": True,
    "volumeBindingMode": "WaitForFirstConsumer",
}
_API_SERVER_FLAGS = (
    f"--advertise-address={CONTROL_ADDRESS}",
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
_CONTROLLER_FLAGS = (
    f"--root-ca-file={_HOME}/apiserver.crt",
    f"--service-account-private-key-file={_HOME}/service-account.key",
)
_ETCD_FLAGS = (
    f"--advertise-client-urls={_ETCD}",
    f"--data-dir={_HOME}/etcd",
    f"--listen-client-urls={_ETCD}",
    "--listen-peer-urls=http://127.0.0.1:12380",
)


class Daemons(ExitStack):
    """Processes that log to one folder, and are killed on exit."""

    def __init__(self, log_dir: Path) -> None:
        super().__init__()
        self._log_dir = log_dir
        log_dir.mkdir(exist_ok=True)

    def start(self, name: str, *arguments: str, wrapper: Sequence[str] = ()) -> Process:
        process = Process(name, [*wrapper, find_program(name), *arguments], self._log_dir / f"{name}.log")
        process.start()
        self.callback(process.kill)
        return process


def wait_ready(process: Process, *command: object) -> None:
    """Wait until the command succeeds. Fails at once if the process exits."""

    def ready() -> bool:
        process.check()
        return succeeds(*command)

    wait_for(ready, f"{process.name} is ready; see {process.log_file}")


@contextmanager
def run_control_plane(log_dir: Path) -> Iterator[None]:
    """Start Kubernetes without nodes. The caller must export `KUBECONFIG`."""
    _write_configuration()
    # Fix the bridge's MAC address, which could otherwise change whenever a port is added or removed.
    run("ip", "link", "add", BRIDGE, "address", "02:00:00:00:00:01", "up", "type", "bridge")
    for address in (f"{CONTROL_ADDRESS}/16", f"{_API_SERVICE_ADDRESS}/32"):
        run("ip", "address", "add", address, "dev", BRIDGE)
    with Daemons(log_dir) as daemons:
        daemons.start("etcd", *_ETCD_FLAGS)
        wait_ready(daemons.start("kube-apiserver", *_API_SERVER_FLAGS), "kubectl", "get", "--raw=/readyz")
        flags = (f"--kubeconfig={KUBECONFIG}", "--leader-elect=false", "--secure-port=0")
        daemons.start("kube-controller-manager", *flags, *_CONTROLLER_FLAGS)
        daemons.start("kube-scheduler", *flags)
        daemons.start("coredns", f"-conf={_HOME}/Corefile")
        run("kubectl", "create", "--filename=-", stdin=json.dumps(_STORAGE_CLASS))
        yield


def _write_configuration() -> None:
    token = secrets.token_hex()
    server = {"server": f"https://{CONTROL_ADDRESS}", "certificate-authority": f"{_HOME}/apiserver.crt"}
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
        "kubeconfig": json.dumps(kubeconfig),
        "service-account.key": run("openssl", "genrsa"),
        "tokens.csv": f"{token},admin,admin,system:masters\n",
    }
    _HOME.mkdir()
    for name, text in files.items():
        (_HOME / name).write_text(text)
