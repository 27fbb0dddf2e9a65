"""TCP ports for engines that start at the same time, and bind them only many seconds later."""

from __future__ import annotations

import socket
from contextlib import suppress

from akvcli.local.process import LocalClusterError

HOST = "127.0.0.1"

# Below the ports that others take at random: SGLang's from 22,000, and the kernel's from 32,768. With
# attention data parallelism, SGLang also binds its port plus 13 and plus 233 to 239, which the step skips.
_PORTS = range(10_000, 21_000, 8)
_reservations: list[socket.socket] = []


def server_port() -> int:
    """Return a port that is free on `HOST`. No call in any process returns it again until this one exits.

    Raises:
        LocalClusterError: All ports are reserved or in use.
    """
    for port in _PORTS:
        with suppress(OSError), socket.socket() as probe, socket.socket(socket.AF_UNIX) as reservation:
            # An abstract name belongs to the network namespace, as the port does, and leaves no file.
            reservation.bind(f"\0akv-engine-port-{port}")
            probe.bind((HOST, port))
            _reservations.append(reservation.dup())
            return port
    raise LocalClusterError(f"no port from {_PORTS[0]} to {_PORTS[-1]} is free; run fewer engines at once")
