"""A storage host with mTLS, run from the image with the options in docs/cluster/install.md."""

from __future__ import annotations

from pathlib import Path

from tests.support.k8s.commands import IMAGE, run, succeeds, wait_for
from tests.support.k8s.control_plane import CONTROL_ADDRESS

SERVICE = "awide-cluster"
_MOUNTS = ("/etc/adp", "/var/lib/etcd", "/var/log/adp", "/srv/docker/awide/monitoring", "/run/akv")
_OPTIONS = (
    *("--network=host", "--init", "--read-only", "--tmpfs=/tmp", "--tmpfs=/run"),
    *("--user=0", "--cap-drop=ALL", "--security-opt=no-new-privileges"),
)
_KEY_FILE = "/etc/adp/dhchap.key"
_TLS_DIR = "/etc/adp/awide-cluster/state/exporter"
_SETTINGS = f"""
AWC_HOST=storage-1
AWC_ADDRESS={CONTROL_ADDRESS}
AWC_CYCLE_SECONDS=2
AWC_METRICS=exporters
AWC_EXPORTER_TLS=1
AWC_DHCHAP_SECRET_FILE={_KEY_FILE}
"""


class StorageHost:
    """The cluster service, the card exporter and software cards, each in a podman container."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._containers: list[str] = []
        self.dhchap_key = run("podman", "run", "--rm", IMAGE, "akv-nvme", "gen-dhchap-key")

    def start(self) -> None:
        for path in (*_MOUNTS, _TLS_DIR, "/run/akv/cards"):
            self._path(path).mkdir(parents=True)
        self._path("/etc/adp/awide-cluster/awide-cluster.env").write_text(_SETTINGS)
        self._path(_KEY_FILE).touch(0o600)
        self._path(_KEY_FILE).write_text(self.dhchap_key)
        self._run(SERVICE, IMAGE, "awide-cluster")
        self._run(
            "exporter",
            "--user=65534:0",
            IMAGE,
            "akv-exporter",
            "card",
            f"--listen={CONTROL_ADDRESS}:7891",
            f"--tls-dir={_TLS_DIR}",
            mounts=(_TLS_DIR, "/run/akv/cards"),
            mode="ro",
        )
        socket = "/run/awide-cluster/admin.sock"
        wait_for(lambda: succeeds("podman", "exec", SERVICE, "test", "-S", socket), "the service listens")
        self.clustercli("create_cluster", "--name", "kv-cache")

    def stop(self) -> None:
        run("podman", "rm", "--force", "--time=0", *self._containers)

    def clustercli(self, *arguments: str) -> str:
        return run("podman", "exec", SERVICE, "clustercli", *arguments)

    def add_card(self, number: int) -> None:
        """Start the container `card-NUMBER`."""
        self._run(
            *(f"card-{number}", IMAGE, "akv-softcard", "serve", f"--id=xdp{number}"),
            *(f"--serial=L0P{number}", f"--nqn=nqn.2026-01.example.akv:{number}", "--capacity=512M"),
            *(f"--listen={CONTROL_ADDRESS}:{4420 + number}", f"--dhchap-secret-file={_KEY_FILE}"),
        )

    def issue_certificate(self, name: str) -> dict[str, str]:
        """Return the files of a new gateway certificate by name."""
        self.clustercli("pki", "issue", "--role=gateway", f"--name={name}", f"--out=/etc/adp/{name}")
        return {file.name: file.read_text() for file in self._path(f"/etc/adp/{name}").glob("*.pem")}

    def _path(self, path: str) -> Path:
        return self._root / path.removeprefix("/")

    def _run(self, name: str, *arguments: str, mounts: tuple[str, ...] = _MOUNTS, mode: str = "rw") -> None:
        volumes = [f"--volume={self._path(path)}:{path}:{mode}" for path in mounts]
        log = f"--log-opt=path={self._root}/{name}.log"
        self._containers.append(name)
        run("podman", "run", "--detach", f"--name={name}", log, *_OPTIONS, *volumes, *arguments)
