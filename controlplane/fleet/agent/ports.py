"""Queries the state of local TCP ports.

Each function scans the file descriptors of all processes, which is slow. Call the functions from a thread.
"""

from __future__ import annotations

import psutil


def count_connections(port: int) -> int:
    """Count the established TCP connections to a local port."""
    return _socket_states(port).count(psutil.CONN_ESTABLISHED)


def is_listening(port: int) -> bool:
    return psutil.CONN_LISTEN in _socket_states(port)


def _socket_states(port: int) -> list[str]:
    return [
        entry.status for entry in psutil.net_connections("tcp") if entry.laddr and entry.laddr.port == port
    ]
