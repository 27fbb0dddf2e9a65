"""A gateway pod's control process under test: its configuration, its process and its status file."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import yaml

from tests.support.procs import DEFAULT_TIMEOUT, Program, python_module, wait_until


class Pod:
    """Directory, configuration and process of one `akv-control`."""

    def __init__(self, directory: Path, hosts: list[str], **settings: Any) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self.directory = directory
        self.socket = directory / "dataplane.sock"
        self.status_file = directory / "status.prom"
        self.settings: dict[str, Any] = {
            "cluster_hostname": ",".join(hosts),
            "cluster_security": "insecure-loopback",
            "cluster_poll_ms": 100,
            # Longer than the default of 500, to allow for a busy machine.
            "cluster_etcd_timeout_ms": 1500,
            "dataplane_socket": str(self.socket),
            "client_socket": str(directory / "engines/gateway.sock"),
            "state_dir": str(directory),
            "status_file": str(self.status_file),
            **settings,
        }
        self.settings = {key: value for key, value in self.settings.items() if value not in ("", None)}
        self.program: Program | None = None

    @property
    def config(self) -> Path:
        return self.directory / "gateway.yaml"

    @property
    def running(self) -> Program:
        assert self.program is not None
        return self.program

    def start(self, **settings: Any) -> Program:
        """Write the configuration and start the process."""
        self.settings |= settings
        self.config.write_text(yaml.safe_dump(self.settings))
        command = python_module("controlplane.apps.akv_control", "--config", str(self.config))
        self.program = Program(command, name="akv-control")
        return self.program

    def stop(self) -> None:
        """Send SIGTERM and require a clean exit."""
        if self.program is not None and self.program.returncode is None:
            assert self.program.stop() == 0, self.program.tail()

    def status(self) -> dict[str, float]:
        """Return the status file's samples by name and labels, or nothing if the file does not exist yet."""
        try:
            lines = self.status_file.read_text().splitlines()
        except FileNotFoundError:
            return {}
        rows = (line.rpartition(" ") for line in lines if not line.startswith("#"))
        return {name: float(value) for name, _, value in rows}

    def wait_status(self, name: str, value: float, seconds: float = DEFAULT_TIMEOUT) -> dict[str, float]:
        """Wait until metric `name` has `value`, and return all samples."""

        def probe() -> dict[str, float] | None:
            samples = self.status()
            return samples if samples.get(name) == value else None

        return wait_until(probe, f"{name} = {value} in the status file", seconds)
