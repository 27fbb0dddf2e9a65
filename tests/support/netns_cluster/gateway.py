"""A gateway whose dataplane and control process run in a network namespace."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import yaml

from akv.cli.local.gateway import GatewayMonitor
from tests.hosts import NetHost
from tests.support.clock import SkewedClock
from tests.support.netns_cluster.host import running, wait_for
from tests.support.procs import START, Mark, Program, python_environment, python_module

SICK_POLLS = 3
DATAPLANE_READY = "Dataplane ready"


class Gateway(GatewayMonitor):
    # A command prefix, such as `Build.launcher`, for the next start.
    launcher: Sequence[str] = ()

    def __init__(self, net: NetHost, directory: Path, settings: dict[str, Any]) -> None:
        super().__init__(directory)
        self.net = net
        self.name = net.name
        self.clock = SkewedClock(directory / "clock")
        self.control: Program | None = None
        self.dataplane: Program | None = None
        self._controls: list[Program] = []
        defaults = {
            "cluster_sick_polls": SICK_POLLS,
            "bind_address": net.address,
            "shared_memory_size": 64 << 20,
            # Tests count hits exactly, so a lookup must not skip a card just because the machine is busy.
            "lookup_timeout_ms": 3500,
        }
        self.config_file.write_text(yaml.safe_dump(defaults | self.path_settings() | settings))

    def start(self) -> None:
        """Start whichever process is not running."""
        wait_for(DATAPLANE_READY, self.spawn_dataplane())
        if not running(self.control):
            self.control = self._spawn("controlplane.apps.akv_control", "gateway")
            self._controls.append(self.control)

    def spawn_dataplane(self) -> list[Program]:
        """Start the dataplane if necessary, without waiting, and return the started processes."""
        if running(self.dataplane):
            return []
        self.dataplane = self._spawn("dataplane", "dataplane")
        return [self.dataplane]

    def restart(self, **settings: Any) -> None:
        """Stop both processes, change these keys of gateway.yaml, and start the processes again."""
        for program in (self.control, self.dataplane):
            if program is not None:
                program.stop()
        self.config_file.write_text(yaml.safe_dump(yaml.safe_load(self.config_file.read_text()) | settings))
        self.start()

    def close(self) -> None:
        super().close()
        for program in (self.control, self.dataplane):
            if program is not None:
                program.kill()

    def events(self, *, after: Mark = START) -> list[dict[str, Any]]:
        """Return the log events of the control process, across restarts."""
        return [event for control in self._controls for event in control.events(after=after)]

    def fingerprint(self) -> str | None:
        """Return the plan fingerprint in the status file."""
        return next(
            (label for name, label in self.metrics() if name == "xkv_gateway_cluster_slot_plan_info"), None
        )

    def _spawn(self, module: str, role: str) -> Program:
        command = self.net.command(
            [*self.launcher, *python_module(module, "--config", str(self.config_file))]
        )
        return Program(command, env=python_environment(self.clock.environment), name=f"{self.name}-{role}")


def is_fresh(gateway: Gateway) -> bool:
    """Return True if the gateway's last poll of the cluster succeeded."""
    return gateway.metrics().get(("xkv_gateway_cluster_answered", "")) == 1.0
