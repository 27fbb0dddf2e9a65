"""An ordinary user who runs `akv` in an empty home directory."""

from __future__ import annotations

import os
import subprocess
from contextlib import ExitStack
from pathlib import Path
from typing import IO

import psutil

from controlplane.gateway.server_paths import ServerPaths
from tests.support.akv_command import START_TIMEOUT
from tests.support.other_user import BECOME_OTHER, give_away, open_to_others
from tests.support.procs import START, Program, python_environment, python_module, wait_until
from tests.support.stand_in_engine import install_stand_in

SMALL = "--capacity=64M"
ENGINE = ("vllm", "serve", "M", "--wait")
# Reports whether a block is cached, stores the block, and exits with 3.
JOB = """
import sys, akv_client
with akv_client.connect(namespace="job", strict=True, timeout=60) as client:
    buffer = bytearray(5000)
    client.get([b"k" * 32], [buffer])
    print("hit" if buffer == b"v" * 5000 else "miss")
    client.put([b"k" * 32], [b"v" * 5000])
sys.exit(3)
"""


class User:
    """Runs `akv` as an ordinary user with an empty home directory."""

    def __init__(self, home: Path, stack: ExitStack) -> None:
        self.home = home
        self._stack = stack
        self._prefix = []
        if os.geteuid() == 0:
            self._prefix = [*open_to_others(), *BECOME_OTHER]
            give_away(home)
        install_stand_in(home, "vllm", "0.36.0")
        self.environment = python_environment({"HOME": str(home), "PATH": f"{home}:{os.environ['PATH']}"})
        for name in ("XDG_CACHE_HOME", "AKV_DIR", "AKV_GATEWAY_SOCKET"):
            self.environment.pop(name, None)
        self.environment["PYTHONPATH"] += f":{home}"

    @property
    def paths(self) -> ServerPaths:
        [directory] = self.home.glob(".cache/akv/server*")
        return ServerPaths.inside(directory)

    def drive(self, name: str) -> Path:
        directory = self.home / name
        directory.mkdir()
        return give_away(directory) if self._prefix else directory

    def start(self, *arguments: object) -> Program:
        command = [*self._prefix, *python_module("akv.cli", *arguments)]
        return self._stack.enter_context(Program(command, env=self.environment, name="akv"))

    def start_engine(self, *options: object) -> Program:
        engine = self.start("run", *options, *ENGINE)
        engine.wait_event("started", START_TIMEOUT, after=START)
        return engine

    def run(
        self, *arguments: object, stderr: IO[bytes] | int = subprocess.PIPE
    ) -> subprocess.CompletedProcess[str]:
        """Run a command, and wait until no process has its output open."""
        return subprocess.run(
            [*self._prefix, *python_module("akv.cli", *arguments)],
            env=self.environment,
            stdout=subprocess.PIPE,
            stderr=stderr,
            text=True,
            timeout=START_TIMEOUT,
            check=False,
        )

    def processes(self, *words: str) -> list[psutil.Process]:
        """Return the user's live processes whose command includes all of `words`."""
        return [
            process
            for process in psutil.process_iter(["environ", "cmdline"])
            if (process.info["environ"] or {}).get("HOME") == str(self.home)
            and set(words) <= set(process.info["cmdline"] or ())
        ]

    def automatic_servers(self) -> list[psutil.Process]:
        supervisors = self.processes("controlplane.server.automatic.supervisor")
        return [process for process in self.processes("--automatic") if process not in supervisors]

    def wait_for_no_process(self) -> None:
        wait_until(lambda: not self.processes(), "all of the user's processes to exit", START_TIMEOUT)
