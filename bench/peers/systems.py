"""Starts the servers and the client process of each measured system, on loopback."""

from __future__ import annotations

import socket
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from multiprocessing import connection
from pathlib import Path
from typing import Any

from akv.cli.local import LocalCluster
from akv.cli.local.process import Process, wait_until
from bench.peers.install import Installation
from bench.results import REPO_ROOT, BenchmarkError, require
from controlplane.base.programs import find_program, free_port

HOST = "127.0.0.1"
AKV = "akv"
TITLES = {AKV: AKV, "mooncake": "Mooncake Store", "lmcache-resp": "LMCache + Redis"}
_CASE_TIMEOUT = 300.0


@dataclass
class System:
    worker: Process
    channel: connection.Connection[Any, Any]
    servers: Sequence[Process]

    @property
    def pids(self) -> list[int]:
        return [process.pid for process in (self.worker, *self.servers)]

    def call(self, function: str, *arguments: object) -> Any:
        """Call a function of `bench.peers.worker` in the worker, with the client as its first argument."""
        self.channel.send((function, arguments))
        require(self.channel.poll(_CASE_TIMEOUT), f"{self.worker.name} timed out")
        try:
            return self.channel.recv()
        except EOFError:
            raise BenchmarkError(f"{self.worker.name} failed:\n{self.worker.read_log()[-2000:]}") from None


@dataclass
class Launcher:
    """Starts systems that live as long as `stack`, with equal client memory and cache capacity in bytes."""

    stack: ExitStack
    directory: Path
    peers: Installation
    memory: int
    capacity: int

    def start(self, name: str) -> System:
        return {AKV: self._akv, "mooncake": self._mooncake, "lmcache-resp": self._redis}[name](name)

    def _akv(self, name: str) -> System:
        cluster = self.stack.enter_context(LocalCluster(capacity=self.capacity))
        servers = [cluster.gateway.dataplane, *cluster.cards]
        return self.start_worker(name, [sys.executable], name, [cluster.gateway.socket], servers)

    def _redis(self, name: str) -> System:
        peers = self.peers
        port = free_port(HOST)
        flags = ["--bind", HOST, "--port", port, "--save", "", "--maxmemory", self.capacity]
        server = self.spawn(
            name, f"LD_LIBRARY_PATH={peers.debian_libraries}", peers.debian / "usr/bin/redis-server", *flags
        )
        wait_for_port(server, port)
        return self.start_worker(name, [peers.python], name.replace("-", "_"), [HOST, port], [server])

    def _mooncake(self, name: str) -> System:
        peers = self.peers
        rpc, http, metrics, storage_port, client_port = (free_port(HOST) for _ in range(5))
        libraries = f"LD_LIBRARY_PATH={peers.cuda_runtime}"
        flags = [f"-rpc_address={HOST}", f"-rpc_port={rpc}", f"-metrics_port={metrics}"]
        flags += [
            "-enable_http_metadata_server=true",
            f"-http_metadata_server_host={HOST}",
            f"-http_metadata_server_port={http}",
        ]
        master = self.spawn("mooncake-master", libraries, peers.mooncake_program("master"), *flags)
        wait_for_port(master, rpc)
        wait_for_port(master, http)
        python, addresses = (
            [libraries, f"MC_TCP_BIND_ADDRESS={HOST}", peers.python],
            [f"http://{HOST}:{http}/metadata", f"{HOST}:{rpc}"],
        )
        arguments = [self.capacity, f"{HOST}:{storage_port}", *addresses]
        storage = self.spawn("mooncake-storage", *python, "-m", "bench.peers.clients.mooncake", *arguments)
        wait_until(lambda: "storage node ready" in storage.read_log(), storage.name, processes=[storage])
        # The client contributes no memory to Mooncake's pool, so every value travels to the storage node.
        arguments = [0, f"{HOST}:{client_port}", *addresses]
        return self.start_worker(name, python, name, arguments, [master, storage])

    def start_worker(
        self,
        name: str,
        python: Sequence[object],
        adapter: str,
        arguments: Sequence[object],
        servers: Sequence[Process],
    ) -> System:
        path = self.directory / f"{name}.sock"
        worker = self.spawn(
            f"{name}-worker", *python, "-m", "bench.peers.worker", path, adapter, self.memory, *arguments
        )
        wait_until(lambda: "worker ready" in worker.read_log(), worker.name, processes=[worker])
        return System(worker, self.stack.enter_context(connection.Client(str(path))), servers)

    def spawn(self, name: str, *command: object) -> Process:
        """Start a command, which may begin with NAME=VALUE environment settings."""
        command = (find_program("env"), f"PYTHONPATH={REPO_ROOT}", *command)
        return self.stack.enter_context(Process(name, command, self.directory / f"{name}.log"))


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((HOST, port)) == 0


def wait_for_port(server: Process, port: int) -> None:
    wait_until(lambda: is_listening(port), f"{server.name} to listen on port {port}", processes=[server])
