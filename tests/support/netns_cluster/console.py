"""Runs clustercli from inside the test network."""

from __future__ import annotations

import json
import select
import subprocess
from dataclasses import dataclass
from typing import Any

from tests.hosts import NetHost
from tests.support.netns_cluster.host import StorageHost
from tests.support.paths import REPO_ROOT
from tests.support.procs import python_environment, python_module

_REPLY_TIMEOUT = 150.0
READ_SECONDS = 5.0


@dataclass(frozen=True)
class CommandResult:
    code: int
    out: str
    err: str

    def document(self) -> dict[str, Any]:
        """Assert that the command succeeded and parse its JSON output."""
        assert self.code == 0, self.err
        return dict(json.loads(self.out))


class Console:
    """An operator's terminal on `host`. Commands run one at a time."""

    def __init__(self, host: NetHost) -> None:
        self._process = subprocess.Popen(
            host.command(python_module("tests.support.netns_cluster.console_server")),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env=python_environment(),
            cwd=REPO_ROOT,
            text=True,
        )

    def close(self) -> None:
        self._process.kill()
        self._process.communicate(timeout=10)

    def cli(self, host: StorageHost, *arguments: str, seconds: float | None = None) -> CommandResult:
        """Run clustercli against a host with JSON output. `seconds` is its `--timeout`."""
        timeout = ["--timeout", str(seconds)] if seconds is not None else []
        return self._call({"cli": ["--host", host.cli_target, "--output", "json", *timeout, *arguments]})

    def get_cluster(self, host: StorageHost) -> dict[str, Any] | None:
        """Return the output of `get_cluster`, or None if the command fails."""
        return self._read(host, "get_cluster")

    def get_members(self, host: StorageHost) -> dict[str, Any] | None:
        """Return the output of `get_members`, or None if the command fails."""
        return self._read(host, "get_members")

    def alarms(self, host: StorageHost) -> set[tuple[str, str]] | None:
        """Return the name and subject of each active alarm, or None if the command fails."""
        result = self.cli(host, "alarms")
        return alarms_of(json.loads(result.out)) if result.out else None

    def etcd_healthy(self, host: StorageHost) -> bool:
        """Query the /health endpoint of the host's etcd member directly."""
        scheme, pki = ("https", str(host.pki_dir)) if host.secure else ("http", "")
        result = self._call({"health": f"{scheme}://{host.etcd.endpoint}/health", "pki": pki})
        return result.code == 0 and result.document().get("health") == "true"

    def write_keys(self, host: StorageHost, times: int) -> None:
        """Grow the raft log by writing unrelated keys through the host's member."""
        pki = str(host.pki_dir) if host.secure else ""
        self._call({"write": host.etcd.endpoint, "times": times, "pki": pki}).document()

    def _read(self, host: StorageHost, command: str) -> dict[str, Any] | None:
        result = self.cli(host, command, seconds=READ_SECONDS)
        return result.document() if result.code == 0 else None

    def _call(self, request: dict[str, Any]) -> CommandResult:
        stdin, stdout = self._process.stdin, self._process.stdout
        assert stdin is not None
        assert stdout is not None
        stdin.write(json.dumps(request) + "\n")
        stdin.flush()
        ready, _, _ = select.select([stdout], [], [], _REPLY_TIMEOUT)
        line = stdout.readline() if ready else ""
        assert line, f"no reply to {request}; console exit code: {self._process.poll()}"
        return CommandResult(**json.loads(line))


def alarms_of(status: dict[str, Any]) -> set[tuple[str, str]]:
    return {(alarm["name"], alarm["subject"]) for alarm in status["alarms"]}


def cards_of(document: dict[str, Any]) -> dict[str, dict[str, Any]]:
    """Index the cards of a `get_cluster` document by serial, including those of disabled hosts."""
    return {card["xdp_serial"]: card for host in document["hosts"] for card in host["cards"]}


def health_of(document: dict[str, Any] | None) -> dict[str, int]:
    """Return `health_xdp` by serial."""
    return {} if document is None else {s: card["health_xdp"] for s, card in cards_of(document).items()}
