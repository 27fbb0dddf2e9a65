"""Loopback ports that a parent holds for a child process, so that no other user takes one between restarts.

The parent binds a socket with SO_REUSEPORT, and never listens on it. The kernel then admits only sockets that
have the same option and the same user. `listen_tcp_alone` in `dataplane/core/base/address.cpp` also reads the
environment variable.
"""

from __future__ import annotations

import os
import socket

from controlplane.base.addresses import HostPort

_VARIABLE = "AKV_RESERVED_ADDRESS"


class ReservedPort:
    """A free port that the kernel chooses, and that stays reserved until `close`.

    Attributes:
        environment: The variables that let a child process listen at `address`.
    """

    def __init__(self) -> None:
        self._socket = socket.socket()
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        self._socket.bind(("127.0.0.1", 0))
        self.address = HostPort(*self._socket.getsockname())
        self.environment = {_VARIABLE: str(self.address)}

    def close(self) -> None:
        self._socket.close()


def is_reserved(address: HostPort) -> bool:
    """Return True if the parent process has reserved `address` for this process."""
    return os.environ.get(_VARIABLE) == str(address)
