"""HTTP liveness and readiness probes.

A gateway's probes report only on the process that serves them. If the probes depended on etcd, a card or
another container, an outage of the cache could restart the pod or take the engine out of its Service.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from functools import lru_cache
from http import HTTPStatus

from controlplane.base.addresses import parse_host_port
from controlplane.base.http.messages import Request, Response, route
from controlplane.base.http.server import serve_http
from controlplane.base.logging import LogRateLimiter, get_logger, repeat_field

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
        """Return a message that lists the stalled tasks, or None if no task is stalled."""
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
    """Serve `/livez` and `/readyz` on the running event loop, so that a blocked loop fails both probes.

    Args:
        address: ADDRESS:PORT, or None to serve nothing.
        problem: Returns the reason why the process needs a restart, or None.
        stopping: Fails `/readyz` once set.
        metrics: Returns the body of `/metrics`. The body must be precomputed, because unauthenticated clients
            can request it at any rate.
        not_ready: Returns a further reason to fail `/readyz`, or None.

    Raises:
        ProbeAddressError: The address cannot be bound.
    """
    if address is None:
        yield
        return
    log_limiter = LogRateLimiter()
    encode = lru_cache(maxsize=1)(str.encode)  # Concurrent scrapes share one encoded copy of the metrics.

    async def live(_: Request) -> Response:
        reason = problem()
        if reason is None:
            return Response(b"ok\n")
        if (suppressed := log_limiter.admit("failed")) is not None:
            log.error("Probe failed", reason=reason, **repeat_field(suppressed))
        return Response.error(HTTPStatus.SERVICE_UNAVAILABLE, reason)

    async def ready(request: Request) -> Response:
        reason = "shutting down" if stopping.is_set() else not_ready()
        if reason is None:
            return await live(request)
        return Response.error(HTTPStatus.SERVICE_UNAVAILABLE, reason)

    async def scrape(_: Request) -> Response:
        if metrics is None:
            return Response.error(HTTPStatus.NOT_FOUND)
        return Response(encode(metrics()), content_type=_METRICS_TYPE)

    paths = {"/livez": live, "/readyz": ready, "/metrics": scrape}
    handler = route({("GET", path): respond for path, respond in paths.items()})
    server = serve_http(parse_host_port(address), handler, urgent_paths=("/livez", "/readyz"))
    async with AsyncExitStack() as stack:
        try:
            await stack.enter_async_context(server)
        except OSError as error:
            cause = error.strerror or error
            raise ProbeAddressError(f"{address!r} can't be listened on: {cause}; change it") from error
        yield
