"""Permission checks of `clustercli doctor --node`."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from controlplane.base.trusted_paths import user_name
from controlplane.fleet.agent.shards.cgroups import Cgroups
from controlplane.health.findings import Finding, warning

_GPU_DEVICES = ("nvidiactl", "nvidia-uvm", "nvidia[0-9]*", "kfd", "dri/renderD*")
_READ_WRITE = os.R_OK | os.W_OK


@dataclass(frozen=True, slots=True)
class AccessChecks:
    """Checks that the agent's user can access the devices and paths that the agent and its engines need.

    Attributes:
        local_weights: The weight roots that are not configured as shared.
        gateway_socket: The gateway socket that engines connect to, or None if the node has no gateway.
        cgroups: The shards' cgroups, or None if no `cgroup_root` is set.
        installs_perftest: True if `perftest_install` is set.
        dev: The directory of the device files.
    """

    local_weights: Sequence[Path]
    gateway_socket: Path | None
    cgroups: Cgroups | None
    installs_perftest: bool
    dev: Path = Path("/dev")

    def run(self) -> list[Finding]:
        """Return a warning for each permission that this process is missing. The checks may block."""
        return [warning(*problem) for problem in self._problems(user_name(os.geteuid()))]

    def _problems(self, user: str) -> Iterator[tuple[str, str, str]]:
        if device := self._closed_device(*_GPU_DEVICES):
            remedy = f"add {user} to the device's group with usermod -aG, and restart the agent"
            yield "gpu access", f"{user} cannot open {device}", remedy
        if device := self._closed_device("infiniband/umad*"):
            remedy = f"restart akv-agent.service, or add {user} to the device's group from your udev rule"
            yield "fabric access", f"{user} cannot open {device}, so fabric scans fail", remedy
        for root in self.local_weights:
            if root.is_dir() and not os.access(root, _READ_WRITE | os.X_OK):
                text = f"{user} cannot download or remove weights in {root}"
                yield "weights access", text, f"chown the directory to {user}, or set shared: true"
        socket = self.gateway_socket
        if socket is not None and not os.access(socket, os.W_OK):
            remedy = f"start the gateway, and set its client_socket_group to a group of {user}: inference"
            yield "gateway access", f"engines cannot connect to {socket}", remedy
        if self.cgroups is not None and self.cgroups.problem:
            remedy = "start akv-shards.service, set cgroup_root to its cgroup, and restart the agent"
            yield "memory limits", self.cgroups.problem, remedy
        if self.installs_perftest and os.geteuid() != 0 and shutil.which("ib_write_bw") is None:
            text = f"ib_write_bw is missing, and perftest_install runs as {user}, who cannot install packages"
            yield "perftest", text, "install the package perftest"

    def _closed_device(self, *patterns: str) -> Path | None:
        devices = sorted(device for pattern in patterns for device in self.dev.glob(pattern))
        return next((device for device in devices if not os.access(device, _READ_WRITE)), None)
