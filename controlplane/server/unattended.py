"""Tells whether anybody would see that a start is refused."""

from __future__ import annotations

import os
import stat
from contextlib import suppress

# systemd sets the first two for a unit, and Kubernetes sets the last one in every container.
MANAGER_VARIABLES = ("NOTIFY_SOCKET", "INVOCATION_ID", "KUBERNETES_SERVICE_HOST")


def is_unattended() -> bool:
    """Return True if a service manager or a container runtime has started this process, and would restart it.

    softcard/cli/confirmation.cpp has the same rule.
    """
    if os.getpid() == 1:
        return True
    if os.isatty(0):  # A shell may have inherited the variables.
        return False
    return any(name in os.environ for name in MANAGER_VARIABLES) or _writes_to_container_log()


def _writes_to_container_log() -> bool:
    """Recognise a container's command behind an init program or a shell script."""
    with suppress(OSError):
        output = os.fstat(1)
        return stat.S_ISFIFO(output.st_mode) and os.path.samestat(output, os.stat("/proc/1/fd/1"))
    return False
