"""Ports that a parent holds for its child."""

from __future__ import annotations

import socket
from contextlib import closing

import pytest

from controlplane.base.http.server import listen
from controlplane.base.reserved_port import ReservedPort


def test_only_the_child_can_listen_before_and_after_a_restart(monkeypatch: pytest.MonkeyPatch) -> None:
    with closing(ReservedPort()) as reserved:
        port = reserved.address.port
        for _ in range(2):
            for host in (reserved.address.host, ""):
                with pytest.raises(OSError, match="in use"):
                    socket.create_server((host, port))
            with pytest.raises(ConnectionRefusedError):
                socket.create_connection((reserved.address.host, port))
            with monkeypatch.context() as child:
                for name, value in reserved.environment.items():
                    child.setenv(name, value)
                with listen(reserved.address) as listener, socket.create_connection(listener.getsockname()):
                    listener.accept()[0].close()
