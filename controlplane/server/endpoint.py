"""The server's HTTP endpoint: `/metrics`, `/livez` and `/readyz`."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, suppress

from controlplane.base.addresses import HostPort
from controlplane.base.backoff import Attempts
from controlplane.base.probes import ProbeAddressError, Watchdog, serve_probes
from controlplane.base.programs import free_port
from controlplane.server.child import HANG_SECONDS
from controlplane.server.errors import ServerError

_BIND_ATTEMPTS = 5


class Endpoint:
    """Serves the latest published state, so that unauthenticated requests cause no work for the cards.

    `/livez` fails only if the server stops publishing. The server restarts its other processes itself.

    Attributes:
        address: The `ADDRESS:PORT` of the endpoint, or None while the endpoint is closed.
        stopping: Fails `/readyz` once set.
    """

    def __init__(self) -> None:
        self.address: str | None = None
        self.stopping = asyncio.Event()
        self._listener = AsyncExitStack()
        self._watchdog = Watchdog()
        self._metrics = ""
        self._not_ready: str | None = "starting"

    def publish(self, metrics: str, not_ready: str | None) -> None:
        """Set the body of `/metrics`, and the reason why `/readyz` fails, if any."""
        self._metrics = metrics
        self._not_ready = not_ready
        self._watchdog.feed("health monitor", HANG_SECONDS)

    async def listen_near(self, preferred: HostPort) -> None:
        """Like `listen`, but use a free port of the same IP address if another program has the port."""
        address = preferred
        async for _ in Attempts(_BIND_ATTEMPTS):
            with suppress(ServerError):
                return await self.listen(str(address))
            address = HostPort(preferred.host, free_port(preferred.host))
        return await self.listen(str(address))

    async def listen(self, address: str | None) -> None:
        """Move the endpoint to `address`, or close the endpoint if `address` is None.

        Raises:
            ServerError: The address cannot be bound. The endpoint keeps its previous address.
        """
        previous = self.address
        if address == previous:
            return
        # Close the listener first, because a wildcard address conflicts with loopback on the same port.
        await self._listener.aclose()
        self.address = None
        probes = serve_probes(
            address, self._watchdog.problem, self.stopping, lambda: self._metrics, lambda: self._not_ready
        )
        try:
            await self._listener.enter_async_context(probes)
        except ProbeAddressError as error:
            await self.listen(previous)
            raise ServerError(f"metrics: {error}") from error
        self.address = address
