"""Records the traffic of a test node or test host, inside tools/sandbox."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress

_ALL_PROTOCOLS = 3  # ETH_P_ALL
_SO_RCVBUFFORCE = 33
_BUFFER_BYTES = 256 << 20
_MAX_PACKET_BYTES = 1 << 20


@contextmanager
def capture(interface: str) -> Iterator[bytearray]:
    """Yield a buffer that receives, on exit, all packets that crossed the interface during the block."""
    packets = bytearray()
    with socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as tap:
        tap.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, _BUFFER_BYTES)
        tap.bind((interface, _ALL_PROTOCOLS))
        yield packets
        with suppress(BlockingIOError):
            while True:
                packets += tap.recv(_MAX_PACKET_BYTES, socket.MSG_DONTWAIT)
