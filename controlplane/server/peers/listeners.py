"""The sockets at which a server answers its peers."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from contextlib import AsyncExitStack, suppress
from ipaddress import ip_address

from controlplane.base.addresses import HostPort
from controlplane.base.http.messages import Handler
from controlplane.base.http.server import serve_http
from controlplane.base.resolver import source_address
from controlplane.server.errors import ServerError
from controlplane.server.peers.protocol import PEER_PORT


class Listeners:
    """Serves `handler` on `PEER_PORT` until `close` is called."""

    def __init__(self, handler: Handler) -> None:
        self._handler = handler
        self._stack = AsyncExitStack()
        self._addresses: set[str] = set()

    async def open(self, addresses: Iterable[str]) -> None:
        """Listen at the cards' IP addresses.

        Raises:
            ServerError: An address cannot be bound.
        """
        for address in set(addresses):
            try:
                await self._listen(address)
            except OSError as error:
                raise ServerError(
                    f"--peers: cannot listen on {HostPort(address, PEER_PORT)}: {error.strerror}; free the "
                    "port, or pass --card-address with another address of this host"
                ) from error

    async def follow(self, members: Collection[str]) -> None:
        """Also listen on the network of the peers' addresses, if `--card-address` names only other networks.

        A wildcard address would be simpler, but would expose the port on networks that the user has not
        named, and would keep a second server on this host from starting.
        """
        if any(ip_address(address).is_unspecified or address in members for address in self._addresses):
            return
        for address in set(filter(None, map(source_address, members))) - self._addresses:
            with suppress(OSError):  # The next round tries again, and the peers report the closed port.
                await self._listen(address)

    async def close(self) -> None:
        await self._stack.aclose()

    async def _listen(self, address: str) -> None:
        await self._stack.enter_async_context(serve_http(HostPort(address, PEER_PORT), self._handler))
        self._addresses.add(address)
