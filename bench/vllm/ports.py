"""TCP ports for engines that start at the same time, and bind them only many seconds later."""

from __future__ import annotations

import socket
from contextlib import suppress

from akv.cli.local.process import LocalClusterError

HOST = "127.0.0.1"

# The range is below the randomly assigned ports of SGLang (from 22,000) and of the kernel (from 32,768). With
# attention data parallelism, SGLang also binds its port plus 13 and plus 233 to 239, which the step of 8
# skips.
_PORTS = range(10_000, 21_000, 8)
_reservations: list[socket.socket] = []


def server_port() -> int:
    """Return a port that is free on `HOST`.

    Until the calling process exits, no other call in any process returns the same port.

    Raises:
        LocalClusterError: All ports are reserved or in use.
    """
    for port in _PORTS:
        with suppress(OSError), socket.socket() as probe, socket.socket(socket.AF_UNIX) as reservation:
            # An abstract Unix socket is the reservation. Like the port, it belongs to the network namespace,
            # and it leaves no file behind.
            reservation.bind(f"\0akv-engine-port-{port}")
            probe.bind((HOST, port))
            _reservations.append(reservation.dup())
            return port
    raise LocalClusterError(f"no port from {_PORTS[0]} to {_PORTS[-1]} is free; run fewer engines at once")
