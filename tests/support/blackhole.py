"""A TCP listener that never responds, like a suspended server."""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Iterator


@contextlib.contextmanager
def black_hole(host: str) -> Iterator[str]:
    """Yield the `host:port` of a listener that completes handshakes but never calls accept."""
    with socket.socket() as listener:
        listener.bind((host, 0))
        listener.listen(64)
        yield f"{host}:{listener.getsockname()[1]}"
