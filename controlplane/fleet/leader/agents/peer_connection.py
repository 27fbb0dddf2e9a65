"""Force-closes the TCP connection of a gRPC client.

The asyncio gRPC server cannot abort a stream immediately. The final status queues behind unsent messages, so
a peer that stops reading keeps the stream and its handler alive until the connection closes.
"""

from __future__ import annotations

import ipaddress
import os
import socket
from urllib.parse import unquote

_DESCRIPTORS = "/proc/self/fd"

# Address and port.
_Peer = tuple[ipaddress.IPv4Address | ipaddress.IPv6Address, int]


def close_connection(peer: str) -> bool:
    """Shut down a client's connection, which makes gRPC cancel all its streams.

    Args:
        peer: The value of `context.peer()`.

    Returns:
        True if the connection was found.
    """
    target = _parse(peer)
    return target is not None and any(_shut_down(int(name), target) for name in os.listdir(_DESCRIPTORS))


def _parse(peer: str) -> _Peer | None:
    """Parse `ipv4:127.0.0.1:50000` or `ipv6:%5B::1%5D:50000`. Returns None for other transports."""
    kind, _, rest = unquote(peer).partition(":")
    host, _, port = rest.rpartition(":")
    return _peer(host.strip("[]"), int(port)) if kind in {"ipv4", "ipv6"} else None


def _peer(host: str, port: int) -> _Peer:
    address = ipaddress.ip_address(host)
    mapped = address.ipv4_mapped if isinstance(address, ipaddress.IPv6Address) else None
    return mapped or address, port


def _shut_down(descriptor: int, target: _Peer) -> bool:
    """Shut down a socket if its peer is `target`, and return True in that case.

    The check and the shutdown use a duplicate descriptor, because gRPC may close and reuse the original.
    """
    try:
        if not os.readlink(f"{_DESCRIPTORS}/{descriptor}").startswith("socket:"):
            return False
        copy = os.dup(descriptor)
    except OSError:  # the descriptor was closed after it was listed
        return False
    try:
        with socket.socket(fileno=copy) as connection:
            if connection.family not in {socket.AF_INET, socket.AF_INET6}:
                return False
            if _peer(*connection.getpeername()[:2]) != target:
                return False
            connection.shutdown(socket.SHUT_RDWR)
    except OSError:  # a listening or already closed socket
        return False
    return True
