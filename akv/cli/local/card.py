"""A software card of a local cluster."""

from __future__ import annotations

import json
import socket
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from akv.cli.local.process import LocalClusterError, Process, wait_until
from controlplane.base.programs import find_program, free_port

_CONTROL_TIMEOUT = 30.0


class LocalCard(Process):
    """An `akv-softcard` process. Changes to `device` or `port` take effect at the next `start`.

    Args:
        serial: Serial number, which identifies the card.
        device: Device name on its storage host, such as `xdp0`.
        address: Loopback address to listen on.
        capacity: Size in bytes.
        state_dir: Directory shared by the cards of one storage host.
        log_file: Destination of the card's output.
        file: Backing file. Without one the card is empty after a restart.
        options: Further arguments of `akv-softcard serve`.
    """

    def __init__(
        self,
        serial: str,
        *,
        device: str,
        address: str,
        capacity: int,
        state_dir: Path,
        log_file: Path,
        file: Path | None,
        options: Sequence[str] = (),
    ) -> None:
        super().__init__(f"card {serial}", (), log_file)
        self.serial = serial
        self.nqn = f"nqn.2026-01.example.akv:{serial.lower()}"
        self.device = device
        self.address = address
        self.port = free_port(address)
        self.capacity = capacity
        self.state_dir = state_dir
        self.file = file
        self.options = options

    def start(self) -> None:
        """Start the card and wait until it serves."""
        self.command = [
            *(find_program("akv-softcard"), "serve", "--id", self.device, "--serial", self.serial),
            *("--nqn", self.nqn, "--listen", f"{self.address}:{self.port}", "--capacity", self.capacity),
            *("--state-dir", self.state_dir, *(("--file", self.file) if self.file else ())),
            *self.options,
        ]
        super().start()
        wait_until(self._ready, f"{self.name} to start", processes=[self])

    def stats(self) -> dict[str, Any]:
        """Return the card's own counters (`keys`, `bytes`, `evictions`, `commands` and others)."""
        return self.control("stats")

    def control(self, command: str) -> dict[str, Any]:
        """Run an `akv-softcard ctl` command such as `fault retrieve hang` and return its reply.

        Raises:
            LocalClusterError: The card rejected the command.
            OSError: The card is not running or did not reply.
        """
        with socket.socket(socket.AF_UNIX) as connection, connection.makefile("rb") as replies:
            connection.settimeout(_CONTROL_TIMEOUT)
            connection.connect(str(self.state_dir / f"{self.serial}.card.sock"))
            connection.sendall(command.encode() + b"\n")
            line = replies.readline()
        if not line:
            raise ConnectionError(f"{self.name} closed its control socket")
        reply: dict[str, Any] = json.loads(line)
        if "error" in reply:
            raise LocalClusterError(f"{self.name} rejected {command!r}: {reply['error']}")
        return reply

    def _ready(self) -> bool:
        try:
            self.stats()
        except OSError:
            return False
        return True
