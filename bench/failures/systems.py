"""Deploys each system with the same capacity, and exposes the parts that a fault acts on."""

from __future__ import annotations

import json
import os
import sys
import time
import urllib.request
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from multiprocessing import connection
from pathlib import Path
from typing import Any

from akv.cli.local import LocalCluster
from akv.cli.local.process import Process, wait_until
from bench.failures.damage import Extent, file_extent, memory_extents
from bench.failures.workload import NODE_BYTES, NODES, TURN_SECONDS, Outcome
from bench.results import REPO_ROOT, BenchmarkError, require
from bench.rivals.install import Installation, run_command
from bench.rivals.systems import HOST, is_listening, wait_for_port
from bench.vllm.server import ENGINE_PYTHON
from controlplane.base.programs import find_program, free_port

_PASS_TIMEOUT = 300.0
_HTTP_TIMEOUT = 30.0
_GATEWAY_REPORT_SECONDS = 5.0


class System(ABC):
    """A deployment and its client, which live as long as `stack`.

    Attributes:
        nodes: The storage nodes.
        working_set: The conversations in use. Consecutive conversations begin on different nodes.
    """

    nodes: Sequence[Process]
    working_set: Sequence[int]

    def __init__(self, stack: ExitStack, directory: Path, peers: Installation) -> None:
        self._stack, self._directory, self._peers = stack, directory, peers

    @abstractmethod
    def start(self) -> None: ...

    @abstractmethod
    def extents(self) -> list[Extent]:
        """Return the places from which the storage nodes serve values."""

    def metadata_leader(self) -> Process | None:
        """Return the active metadata server, or None if the system has none."""
        return None

    def wait_until_persisted(self, blocks: int) -> None:  # noqa: B027 - most systems have nothing to wait for
        """Wait for a system that writes to its drives in the background."""

    def drain(self, _node: int, _timeout: float, /) -> None:  # noqa: B027 - a file server has no drain
        """Move a node's blocks to the others. Raises WaitTimeoutError after the timeout, in seconds."""

    def undo_drain(self, _node: int, /) -> None:  # noqa: B027 - only akv's drain outlives a restart
        """Let a restarted node take new blocks again."""

    def stop_node(self, node: int) -> None:
        self.nodes[node].stop()

    def restart_node(self, node: int) -> None:
        self.nodes[node].start()

    def call(self, method: str, *arguments: object) -> Any:
        """Call a method of `Worker` in the client process. Raises BenchmarkError if it hangs or fails."""
        self._channel.send((method, arguments))
        require(self._channel.poll(_PASS_TIMEOUT), f"a request did not end in {_PASS_TIMEOUT:.0f} s")
        try:
            return self._channel.recv()
        except EOFError:
            raise BenchmarkError(f"the client failed:\n{self._worker.read_log()[-2000:]}") from None

    def run(self, operation: str, conversations: Sequence[int], seconds: float) -> list[Outcome]:
        return list(self.call("run", operation, conversations, seconds))

    def _start_worker(self, python: Sequence[object], adapter: str, *arguments: object) -> None:
        socket = self._directory / "worker.sock"
        self._worker = self._spawn(
            "worker", *python, "-m", "bench.failures.worker", socket, adapter, *arguments
        )
        _wait_for_log(self._worker, "worker ready")
        self._channel = self._stack.enter_context(connection.Client(str(socket)))

    def _spawn(self, name: str, *command: object) -> Process:
        """Start a command, which may begin with NAME=VALUE environment settings."""
        command = (find_program("env"), f"PYTHONPATH={REPO_ROOT}", *command)
        process = Process(name, command, self._directory / f"{name}.log")
        process.start()
        self._stack.callback(process.kill)
        return process


def _wait_for_log(process: Process, text: str) -> None:
    wait_until(
        lambda: text in process.read_log(), f"{process.name} to log {text!r}", _PASS_TIMEOUT, [process]
    )


class Akv(System):
    """Storage hosts with a cluster service, an etcd member and a file-backed card each, and one gateway."""

    def start(self) -> None:
        # A local cluster shortens the leader's cycle. An empty value restores the production default.
        os.environ["AWC_CYCLE_SECONDS"] = ""
        self._cluster = self._stack.enter_context(
            LocalCluster(
                self._directory,
                cards=NODES,
                hosts=NODES,
                capacity=NODE_BYTES,
                persistent=True,
                settings={"memory_tier_size": 0},
            )
        )
        self.nodes = self._cluster.cards
        self._start_worker([sys.executable], "akv", self._cluster.gateway.socket)

    def extents(self) -> list[Extent]:
        return [file_extent(card.file) for card in self._cluster.cards if card.file]

    def metadata_leader(self) -> Process:
        """Return the leader's cluster service. Killing the service also kills its etcd member."""
        hosts = {host.name: host for host in self._cluster.hosts}
        return hosts[wait_until(lambda: self._cluster.hosts[0].get_cluster().leader, "a leader")].service

    def drain(self, node: int, timeout: float) -> None:
        """Follow the manual: wait for one turn of every conversation, and then for the pending copies."""

        def copied() -> bool:
            progress = self._cards_drain(node)["progress"]
            return progress is not None and not progress["copies_pending"]

        self._cards_drain(node)
        pause = TURN_SECONDS + _GATEWAY_REPORT_SECONDS
        time.sleep(pause)
        wait_until(copied, "the drain", timeout - pause, every=_GATEWAY_REPORT_SECONDS)

    def undo_drain(self, node: int) -> None:
        self._cards_drain(node, "--undo")

    def _cards_drain(self, node: int, *options: str) -> Any:
        cli = (find_program("clustercli"), "--host", self._cluster.hosts[0].endpoint, "--output=json")
        return json.loads(run_command(*cli, "cards", "drain", self._cluster.cards[node].serial, *options))


class VllmFilesystem(System):
    """vLLM's tier on one file server: a FUSE process that exports a file system of the total capacity."""

    def start(self) -> None:
        self._export, self._mount = self._directory / "export", self._directory / "mount"
        self._export.mkdir()
        self._mount.mkdir()
        run_command("mount", "-t", "tmpfs", "-o", f"size={NODES * NODE_BYTES}", "tmpfs", self._export)
        # While the server is not mounted, stores must fail instead of filling the directory below it.
        run_command("mount", "-t", "tmpfs", "-o", "ro", "tmpfs", self._mount)
        server = self._spawn(
            "bindfs",
            f"LD_LIBRARY_PATH={self._peers.debian_libraries}",
            *(self._peers.debian / "usr/bin/bindfs", "-f", self._export, self._mount),
        )
        self.nodes = [server]
        self._wait_for_mount()
        self._start_worker(["PYTHONDONTWRITEBYTECODE=", ENGINE_PYTHON], "vllm_fs", self._mount)

    def extents(self) -> list[Extent]:
        return [file_extent(path) for path in self._export.rglob("*.bin")]

    def stop_node(self, node: int) -> None:
        """Kill bindfs, so that the mount remains, as on the clients of a stopped file server.

        On SIGTERM, bindfs would unmount the file system.
        """
        self.nodes[node].kill()

    def restart_node(self, node: int) -> None:
        run_command("umount", "--lazy", self._mount)
        super().restart_node(node)
        self._wait_for_mount()

    def _wait_for_mount(self) -> None:
        wait_until(lambda: os.access(self._mount, os.W_OK), "bindfs to mount", processes=self.nodes)


class Mooncake(System):
    """Mooncake's production deployment: two masters with an operation log in etcd, and storage nodes."""

    def __init__(
        self,
        *arguments: Any,
        replicas: int = 1,
        checksums: bool = False,
        ssd: bool = False,
    ) -> None:
        super().__init__(*arguments)
        self._replicas, self._ssd = replicas, ssd
        self._environment = [f"LD_LIBRARY_PATH={self._peers.cuda_runtime}", f"MC_TCP_BIND_ADDRESS={HOST}"]
        self._environment += ["MOONCAKE_STORE_CHECKSUM=1"] * checksums
        self._admin_ports: dict[Process, int] = {}
        self._segments: list[str] = []

    def start(self) -> None:
        etcd = self._start_etcd()
        self._masters = dict(self._start_master(number, etcd) for number in range(2))
        wait_until(self.metadata_leader, "a Mooncake master to lead", processes=self._masters.values())
        self.nodes = [self._start_node(number, etcd) for number in range(NODES)]
        python = [*self._environment, self._peers.python]
        self._start_worker(python, "mooncake", self._replicas, HOST, "P2PHANDSHAKE", f"etcd://{etcd}")

    def extents(self) -> list[Extent]:
        return [extent for node in self.nodes for extent in memory_extents(node.pid, NODE_BYTES)]

    def metadata_leader(self) -> Process | None:
        """Return the master that serves. A standby does not listen on its RPC port."""
        return next((master for port, master in self._masters.items() if is_listening(port)), None)

    def wait_until_persisted(self, blocks: int) -> None:
        if self._ssd:
            wait_until(
                lambda: len(list(self._directory.rglob("*.bucket"))) >= blocks, "the offload", every=0.5
            )

    def drain(self, node: int, timeout: float) -> None:
        job = self._call_master("drain_jobs", {"segments": [self._segments[node]]})["job_id"]

        def succeeded() -> bool:
            return bool(self._call_master(f"drain_jobs/query?job_id={job}")["status_name"] == "SUCCEEDED")

        wait_until(succeeded, "the drain job", timeout, every=1.0)

    def _call_master(self, path: str, body: object = None) -> Any:
        port = self._admin_ports[wait_until(self.metadata_leader, "a Mooncake master to lead")]
        data = json.dumps(body).encode() if body else None
        with urllib.request.urlopen(f"http://{HOST}:{port}/api/v1/{path}", data, _HTTP_TIMEOUT) as reply:
            return json.load(reply)

    def _start_etcd(self) -> str:
        port, peer = free_port(HOST), f"http://{HOST}:{free_port(HOST)}"
        etcd = self._spawn(
            "etcd",
            *(find_program("etcd"), f"--data-dir={self._directory / 'etcd'}"),
            *(f"--{kind}-client-urls=http://{HOST}:{port}" for kind in ("listen", "advertise")),
            f"--listen-peer-urls={peer}",
        )
        wait_for_port(etcd, port)
        return f"{HOST}:{port}"

    def _start_master(self, number: int, etcd: str) -> tuple[int, Process]:
        port = free_port(HOST)
        admin_port = free_port(HOST)
        master = self._spawn(
            f"master-{number}",
            *(*self._environment, self._peers.mooncake_program("master")),
            *(f"--rpc_address={HOST}", f"--rpc_port={port}", f"--metrics_port={admin_port}"),
            *("--enable_ha", "--ha_backend_type=etcd", f"--ha_backend_connstring={etcd}", "--enable_oplog"),
            f"--enable_offload={self._ssd}",
        )
        self._admin_ports[master] = admin_port
        return port, master

    def _start_node(self, number: int, etcd: str) -> Process:
        port, drive = free_port(HOST), self._directory / f"drive-{number}"
        drive.mkdir()
        self._segments.append(f"{HOST}:{free_port(HOST)}")
        offload = {
            "FILE_STORAGE_PATH": drive,
            "BUCKET_MAX_TOTAL_SIZE": NODE_BYTES,
            # A bucket is written only when it is full, and the default one is larger than a node.
            "BUCKET_KEYS_LIMIT": 1,
            "LOCAL_BUFFER_SIZE_BYTES": NODE_BYTES // 2,
        }
        node = self._spawn(
            f"node-{number}",
            *(f"MOONCAKE_OFFLOAD_{name}={value}" for name, value in offload.items() if self._ssd),
            *(*self._environment, self._peers.mooncake_program("client")),
            *(f"--host={self._segments[number]}", f"--port={port}", f"--global_segment_size={NODE_BYTES}"),
            *(f"--master_server_address=etcd://{etcd}", "--metadata_server=P2PHANDSHAKE"),
            f"--enable_offload={self._ssd}",
        )
        wait_for_port(node, port)
        return node


SYSTEMS: dict[str, Callable[[ExitStack, Path, Installation], System]] = {
    "akv": Akv,
    "vllm-fs": VllmFilesystem,
    "mooncake": Mooncake,
    "mooncake-replicated": partial(Mooncake, replicas=2, checksums=True),
    "mooncake-ssd": partial(Mooncake, ssd=True),
}
