"""HTTP liveness and readiness probes.

A gateway's probes report only on their own process. If they depended on etcd, a card or another container, an
outage of the cache could restart the pod or take the engine out of its Service.
"""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from controlplane.base.addresses import HostPort, parse_host_port
from controlplane.base.logging import get_logger

_METRICS_TYPE = "text/plain; version=0.0.4; charset=utf-8"

log = get_logger("probes")


class ProbeAddressError(Exception):
    """The address cannot be bound."""


class Watchdog:
    """Detects a periodic task that is stuck while the event loop still runs."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._deadlines: dict[str, float] = {}

    def feed(self, task: str, seconds: float) -> None:
        """Record progress. The task counts as stalled unless it calls again within `seconds`."""
        self._deadlines[task] = self._clock() + seconds

    def problem(self) -> str | None:
        """Name the stalled tasks, or return None."""
        stalled = [task for task, deadline in self._deadlines.items() if deadline < self._clock()]
        return f"stalled: {', '.join(stalled)}" if stalled else None


@asynccontextmanager
async def serve_probes(
    address: str | None,
    problem: Callable[[], str | None],
    stopping: asyncio.Event,
    metrics: Callable[[], str] | None = None,
    not_ready: Callable[[], str | None] = lambda: None,
) -> AsyncIterator[None]:
    """Serve `/livez` and `/readyz` on the running event loop, so that a blocked loop fails both.

    Args:
        address: ADDRESS:PORT, or None to serve nothing.
        problem: Returns the reason why the process needs a restart, or None.
        stopping: Fails `/readyz` once set.
        metrics: Returns the body of `/metrics`.
        not_ready: Returns a further reason to fail `/readyz`, or None.

    Raises:
        ProbeAddressError: The address cannot be bound.
    """
    if address is None:
        yield
        return
    from aiohttp import web  # noqa: PLC0415 - saves memory and startup time when there are no probes

    async def live(_: web.Request) -> web.Response:
        reason = problem()
        if reason is None:
            return web.Response(text="ok\n")
        log.error("Probe failed", reason=reason)
        return web.Response(status=503, text=f"{reason}\n")

    async def ready(request: web.Request) -> web.Response:
        reason = "shutting down" if stopping.is_set() else not_ready()
        return await live(request) if reason is None else web.Response(status=503, text=f"{reason}\n")

    async def scrape(_: web.Request) -> web.Response:
        if metrics is None:
            raise web.HTTPNotFound
        return web.Response(body=metrics().encode(), headers={"Content-Type": _METRICS_TYPE})

    app = web.Application(client_max_size=1024)
    app.add_routes([web.get("/livez", live), web.get("/readyz", ready), web.get("/metrics", scrape)])
    runner = web.AppRunner(app, access_log=None, shutdown_timeout=0.5)
    await runner.setup()
    try:
        await web.SockSite(runner, _listen(parse_host_port(address))).start()
        yield
    finally:
        await runner.cleanup()


def _listen(address: HostPort) -> socket.socket:
    family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
    dual_stack = address.host == "::" and socket.has_dualstack_ipv6()
    try:
        return socket.create_server((address.host, address.port), family=family, dualstack_ipv6=dual_stack)
    except OSError as error:
        reason = error.strerror or error
        raise ProbeAddressError(f"{str(address)!r} can't be listened on: {reason}; change it") from error
