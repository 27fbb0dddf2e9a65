"""A user who runs the servers of this release or of another one, and stores blocks in them."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.support.akv_command import START_TIMEOUT
from tests.support.other_user import BECOME_OTHER, give_away, open_to_others
from tests.support.procs import START, Program, python_environment, python_module, wait_until
from tests.support.releases import THIS, Build

BLOCKS = 8
BLOCK_BYTES = 1 << 18
# The environment that systemd gives to a unit.
UNATTENDED = {"INVOCATION_ID": "0123456789abcdef"}
# Arguments: `store` or `count`, a namespace, and a name for the blocks. Prints the number of intact blocks.
JOB = f"""
import sys, akv_client
action, namespace, name = sys.argv[1:]
keys = [f"{{name}}-{{number}}" for number in range({BLOCKS})]
values = [(key.encode() * {BLOCK_BYTES})[:{BLOCK_BYTES}] for key in keys]
buffers = [bytearray({BLOCK_BYTES}) for _ in keys]
with akv_client.connect(namespace=namespace, strict=True, timeout=60) as client:
    if action == "store":
        client.put(keys, values)
    client.get(keys, buffers)
print(sum(buffer == value for buffer, value in zip(buffers, values)))
"""


def token_in(text: str) -> str:
    """Return the `--discard-blocks` option that a refusal or an alarm names."""
    [token] = set(re.findall(r"--discard-blocks ([0-9a-f]{8})\b", text))
    return f"--discard-blocks={token}"


class ServerUser:
    """An ordinary user with an empty home directory, or with `is_root`, root.

    Attributes:
        build: The release whose programs the user runs.
    """

    def __init__(self, home: Path, *, is_root: bool = False) -> None:
        self.home = home
        self.build: Build = THIS
        self._prefix = open_to_others() if os.geteuid() == 0 else []
        self._is_other = os.geteuid() == 0 and not is_root
        if self._is_other:
            self._prefix += BECOME_OTHER
        self.folder(".")

    @property
    def directory(self) -> Path:
        """The server's default directory in this release."""
        [directory] = self.home.glob(".cache/akv/server-*")
        return directory

    def folder(self, name: str) -> Path:
        (self.home / name).mkdir(exist_ok=True)
        return self.own(self.home / name)

    def own(self, path: Path) -> Path:
        """Give a file or a whole directory to the user."""
        if self._is_other:
            for entry in (path, *path.rglob("*")):
                give_away(entry)
        return path

    def run(self, *command: object, environment: Mapping[str, str] = {}) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [*self._prefix, *self.build.launcher, *map(str, command)],
            env=self._environment() | dict(environment),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=START_TIMEOUT,
            check=False,
        )

    def akv(
        self, *arguments: object, environment: Mapping[str, str] = {}
    ) -> subprocess.CompletedProcess[str]:
        return self.run(*python_module("akv.cli", *arguments), environment=environment)

    def refusal(self, *options: object) -> str:
        """Run an `akv serve` that must refuse to start, and return its message."""
        with self._start(options, {}) as program:
            wait_until(lambda: not program.running or "Ready." in program.lines, "the refusal", START_TIMEOUT)
            assert "Ready." not in program.lines, program.tail()
            assert program.wait_exit(START_TIMEOUT) == 2
            return program.lines[-1]

    @contextmanager
    def serve(
        self, *options: object, environment: Mapping[str, str] = {}, stop: signal.Signals = signal.SIGTERM
    ) -> Iterator[RunningServer]:
        with self._start(options, environment) as program:
            program.wait_line("Ready.", START_TIMEOUT, after=START)
            socket = Path(program.wait_line("Gateway:", after=START).split()[1])
            yield RunningServer(self, program, socket.parents[1])
            program.send_signal(stop)
            assert program.wait_exit(START_TIMEOUT) == (-stop if stop == signal.SIGKILL else 0)

    def _start(self, options: tuple[object, ...], environment: Mapping[str, str]) -> Program:
        command = [*self._prefix, *self.build.launcher, *python_module("akv.cli", "serve", *options)]
        return Program(command, env=self._environment() | dict(environment), name="akv")

    def _environment(self) -> dict[str, str]:
        environment = python_environment({"HOME": str(self.home), "AKV_CONFIG_THREAD_POOL_SIZE": "1"})
        for name in ("XDG_CACHE_HOME", "AKV_DIR", "AKV_GATEWAY_SOCKET"):
            environment.pop(name, None)
        return environment


@dataclass(frozen=True)
class RunningServer:
    """An `akv serve`, which is used with the client and the commands of its own release."""

    user: ServerUser
    program: Program
    directory: Path

    def store(self, namespace: str = "kept", name: str = "block") -> None:
        assert self._run_job("store", namespace, name) == BLOCKS

    def hits(self, namespace: str = "kept", name: str = "block") -> int:
        return self._run_job("count", namespace, name)

    def clear(self, namespace: str) -> None:
        result = self.user.akv("namespace", "clear", "--dir", self.directory, namespace)
        assert result.returncode == 0, result.stderr

    def store_and_clear(self) -> None:
        """Store blocks in two namespaces, clear `cleared`, and store the blocks named `later` there."""
        self.store("kept")
        self.store("cleared")
        self.clear("cleared")
        self.store("cleared", "later")

    def assert_blocks_and_clear_hold(self) -> None:
        """Check the results of `store_and_clear`."""
        hits = (self.hits("kept"), self.hits("cleared"), self.hits("cleared", "later"))
        assert hits == (BLOCKS, 0, BLOCKS), f"hits of the kept, cleared and later blocks: {hits}"

    def status(self) -> dict[str, Any]:
        return dict(json.loads(self.user.akv("status", "--json", "--dir", self.directory).stdout))

    def unconfirmed(self) -> str | None:
        """Return the text and the remedy of the alarm `change-unconfirmed`, if it is active."""
        alarms = (alarm for alarm in self.status()["alarms"] if alarm["name"] == "change-unconfirmed")
        return next((f"{alarm['text']}; {alarm['remedy']}" for alarm in alarms), None)

    def wait_for_peer(self) -> None:
        def is_connected() -> bool:
            return [peer["state"] for peer in self.status()["peers"]] == ["connected"]

        wait_until(is_connected, "the peer", START_TIMEOUT, processes=[self.program])

    def _run_job(self, *arguments: str) -> int:
        environment = {"AKV_GATEWAY_SOCKET": str(self.directory / "gateway.sock")}
        result = self.user.run(sys.executable, "-c", JOB, *arguments, environment=environment)
        assert result.returncode == 0, result.stderr
        return int(result.stdout)


def peer_options(user: ServerUser, address: str, *others: str) -> list[str]:
    """Return the options with which a server at a loopback address shares its cards."""
    secret = user.home / "secret"
    secret.touch(0o600)
    secret.write_text("the secret of the test's peers, 40 bytes")
    names = ",".join(sorted((address, *others)))
    return [f"--peers={names}", f"--secret={user.own(secret)}", f"--card-address={address}"]
