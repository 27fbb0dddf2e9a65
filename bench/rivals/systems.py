"""Starts the servers and the client process of each measured system, on loopback."""

from __future__ import annotations

import socket
import sys
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from multiprocessing import connection
from pathlib import Path
from typing import Any

from akv.cli.local.process import Process, wait_until
from bench.akv_server import AkvServer
from bench.results import REPO_ROOT, BenchmarkError, require
from bench.rivals.install import Installation
from controlplane.base.programs import find_program, free_port

HOST = "127.0.0.1"
AKV = "akv"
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
        """Call a function of `bench.rivals.worker` in the worker, with the client as its first argument."""
        self.channel.send((function, arguments))
        require(self.channel.poll(_CASE_TIMEOUT), f"{self.worker.name} timed out")
        try:
            return self.channel.recv()
        except EOFError:
            raise BenchmarkError(f"{self.worker.name} failed:\n{self.worker.read_log()[-2000:]}") from None


@dataclass
class Launcher:
    """Starts systems that live as long as `stack`, and whose clients each have `memory` bytes."""

    stack: ExitStack
    directory: Path
    peers: Installation
    memory: int

    def start_akv(self, server: AkvServer) -> System:
        self.stack.enter_context(server).wait_ready()
        return self.start_worker(AKV, [sys.executable], AKV, [server.paths.gateway_socket], [server])

    def start_lmcache(
        self, adapter: str, arguments: Sequence[object], environment: Mapping[str, object]
    ) -> System:
        python = [
            "LMCACHE_TRACK_USAGE=false",
            "OMP_NUM_THREADS=1",
            *_assignments(environment),
            self.peers.python,
        ]
        return self.start_worker(adapter, python, adapter, arguments, [])

    def start_mooncake(
        self,
        segment_bytes: int,
        environment: Mapping[str, object],
        master_flags: Sequence[str] = (),
        drive: Path | None = None,
    ) -> System:
        """Start a master, and a storage node inside the client's process, so that a store is one copy."""
        port = free_port(HOST)
        libraries = f"LD_LIBRARY_PATH={self.peers.cuda_runtime}"
        flags = [f"-rpc_address={HOST}", f"-rpc_port={port}", f"-metrics_port={free_port(HOST)}"]
        program = self.peers.mooncake_program("master")
        master = self.spawn("mooncake-master", libraries, program, *flags, *master_flags)
        wait_for_port(master, port)
        settings = {"MC_TCP_BIND_ADDRESS": HOST, "MC_STORE_MEMCPY": 1, **environment}
        python = [libraries, *_assignments(settings), self.peers.python]
        node = [segment_bytes, f"{HOST}:{free_port(HOST)}", "P2PHANDSHAKE"]
        arguments = [*node, f"{HOST}:{port}", drive or ""]
        return self.start_worker("mooncake", python, "mooncake", arguments, [master])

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
            f"{name}-worker", *python, "-m", "bench.rivals.worker", path, adapter, self.memory, *arguments
        )
        wait_until(lambda: "worker ready" in worker.read_log(), worker.name, processes=[worker])
        return System(worker, self.stack.enter_context(connection.Client(str(path))), servers)

    def spawn(self, name: str, *command: object) -> Process:
        """Start a command, which may begin with NAME=VALUE environment settings."""
        command = (find_program("env"), f"PYTHONPATH={REPO_ROOT}", *command)
        return self.stack.enter_context(Process(name, command, self.directory / f"{name}.log"))


def _assignments(environment: Mapping[str, object]) -> list[str]:
    return [f"{name}={value}" for name, value in environment.items()]


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((HOST, port)) == 0


def wait_for_port(server: Process, port: int) -> None:
    wait_until(lambda: is_listening(port), f"{server.name} to listen on port {port}", processes=[server])
