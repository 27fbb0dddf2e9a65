"""An accept loop that limits connections before their TLS handshake, which asyncio's servers cannot do."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Awaitable, Callable
from contextlib import suppress

RETRY_SECONDS = 0.1

# The peer's address for each open connection, oldest first.
Peers = dict[socket.socket, str]


async def accept_connections(
    listener: socket.socket,
    admit: Callable[[Peers, str], bool],
    start: Callable[[socket.socket], Awaitable[object]],
) -> None:
    """Accept connections until cancelled.

    Args:
        listener: A non-blocking listening socket.
        admit: Gets the open connections and a new peer's address, and returns False to close the new one. It
            may instead end and remove another.
        start: Takes over an admitted socket. It may raise OSError once it has closed the socket.
    """
    peers: Peers = {}

    async def handshake(connection: socket.socket) -> None:
        with suppress(OSError):
            await start(connection)

    async with asyncio.TaskGroup() as handshakes:
        while True:
            await asyncio.sleep(0)  # `sock_accept` does not yield while connections are waiting
            try:
                connection, (peer, *_) = await asyncio.get_running_loop().sock_accept(listener)
            except OSError:  # out of descriptors or memory, or already reset
                await asyncio.sleep(RETRY_SECONDS)
                continue
            peers = {other: address for other, address in peers.items() if other.fileno() >= 0}
            if admit(peers, peer):
                peers[connection] = peer
                handshakes.create_task(handshake(connection))
            else:
                connection.close()
