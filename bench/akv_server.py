"""Runs `akv serve` as a user does."""

from __future__ import annotations

from pathlib import Path

import psutil
import yaml
from akv_client import Client, connect

from akv.cli.local.process import Process, wait_until
from controlplane.base.programs import python_module
from controlplane.gateway.server_paths import ServerPaths

# The option of a benchmark that measures drives or links, and whose reads must therefore reach a card.
NO_MEMORY_TIER = "--memory-tier=off"


class AkvServer(Process):
    """An `akv serve` whose state, and by default whose card's file, are in `directory`."""

    def __init__(self, directory: Path, *options: object) -> None:
        command = python_module("akv.cli", "serve", "--dir", directory, *options)
        super().__init__("akv serve", command, directory.with_suffix(".log"))
        self.paths = ServerPaths.inside(directory)

    def wait_ready(self) -> None:
        wait_until(lambda: "Ready." in self.read_log(), "akv serve to start", processes=[self])

    def remote(self, directory: Path, *options: object) -> AkvServer:
        """Return a stopped server without drives, which uses the card of this running server."""
        settings = yaml.safe_load(self.paths.gateway_config.read_text())
        config = directory.with_suffix(".yaml")
        config.write_text(
            yaml.dump({key: settings[key] for key in ("storage_devices", "dhchap_secret_file")})
        )
        return AkvServer(directory, "--no-drives", NO_MEMORY_TIER, "--config", config, *options)

    def connect(self) -> Client:
        return connect(str(self.paths.gateway_socket), namespace="bench", timeout=60.0)

    @property
    def card_pid(self) -> int:
        return self._child_pid("akv-softcard serve")

    @property
    def dataplane_pid(self) -> int:
        return self._child_pid("-m dataplane")

    def _child_pid(self, command: str) -> int:
        [pid] = (
            process.pid
            for process in psutil.process_iter(["ppid", "cmdline"])
            if process.info["ppid"] == self.pid and command in " ".join(process.info["cmdline"] or ())
        )
        return pid
