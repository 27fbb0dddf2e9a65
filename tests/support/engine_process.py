"""Servers that run in the engines' environment, which the test process cannot import."""

from __future__ import annotations

import http.client
import json
import secrets
import subprocess
import xmlrpc.client
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, Self

import psutil

from akv.cli.local.process import Process, wait_until
from bench.vllm.ports import HOST, server_port
from tests.support.engine_command import engine_command
from tests.support.engine_testbed import EngineTestbed
from tests.support.fork_server import ForkServer

ADMIN_KEY = secrets.token_hex()
_HEADERS = {"Content-Type": "application/json", "Authorization": f"Bearer {ADMIN_KEY}"}
_TIMEOUT = 600.0


class EngineProcess(Process):
    """Runs `python -m module arguments... PORT`, which must serve HTTP on that loopback port."""

    def __init__(
        self,
        testbed: EngineTestbed,
        name: str,
        module: str,
        *arguments: object,
        fork_server: ForkServer | None = None,
    ) -> None:
        self.port = server_port()
        self._fork_server = fork_server
        command = engine_command(
            module, *arguments, self.port, AKV_GATEWAY_SOCKET=testbed.cluster.gateway.socket
        )
        # Two servers of one model may run at once, and neither must be judged by the other's log.
        super().__init__(name, command, testbed.directory / f"{name}-{self.port}.log")

    def stop(self) -> int | None:
        """Kill the process, because the engines take seconds to shut down."""
        self.kill()
        return self.returncode

    def kill(self) -> None:
        """Kill the processes, and remove the files that they leave in /dev/shm."""
        paths: set[str] = set()
        if self.running:
            with suppress(psutil.NoSuchProcess):  # A server that has failed may exit at any moment.
                parent = psutil.Process(self.pid)
                for process in (parent, *parent.children(recursive=True)):
                    with suppress(psutil.NoSuchProcess):
                        paths.update(mapping.path for mapping in process.memory_maps())
        super().kill()
        for path in paths:
            if path.startswith("/dev/shm/"):
                Path(path).unlink(missing_ok=True)

    def wait_ready(self) -> Self:
        def responds() -> bool:
            try:
                self.request("GET", "/", None)
            except OSError:
                return False
            return True

        wait_until(responds, f"{self.name} to start (see {self.log_file})", _TIMEOUT, [self])
        return self

    def call(self, method: str, path: str, body: object = None) -> str:
        """Send an HTTP request that must succeed, and return the response."""
        status, text = self.request(method, path, body)
        assert status == http.client.OK, f"{text}; see {self.log_file}"
        return text

    def request(self, method: str, path: str, body: object) -> tuple[int, str]:
        """Send an HTTP request, and return the status and the response."""
        with closing(http.client.HTTPConnection(HOST, self.port, timeout=_TIMEOUT)) as connection:
            payload = None if body is None else json.dumps(body)
            connection.request(method, path, payload, _HEADERS)
            response = connection.getresponse()
            return response.status, response.read().decode()

    @property
    def rpc(self) -> Any:
        """A new proxy for the methods of a driver, which serves XML-RPC."""
        return xmlrpc.client.ServerProxy(f"http://{HOST}:{self.port}", allow_none=True)

    def _spawn(self) -> subprocess.Popen[bytes]:
        return self._fork_server.fork(self) if self._fork_server else super()._spawn()
