"""HTTP endpoint for the status file. A separate module, so that aiohttp is imported only when needed."""

from __future__ import annotations

from aiohttp import web

from controlplane.base.addresses import HostPort
from controlplane.gateway.status import MetricsAddressError, StatusWriter


async def serve_metrics(address: HostPort, writer: StatusWriter) -> web.AppRunner:
    """Serve `/metrics` until the returned runner is cleaned up.

    Raises:
        MetricsAddressError: The address cannot be bound.
    """

    async def metrics(_: web.Request) -> web.Response:
        return web.Response(text=writer.text, content_type="text/plain")

    app = web.Application()
    app.router.add_get("/metrics", metrics)
    runner = web.AppRunner(app, access_log=None, shutdown_timeout=0.5)
    await runner.setup()
    try:
        await web.TCPSite(runner, address.host, address.port).start()
    except OSError as error:
        await runner.cleanup()
        reason = error.strerror or error
        raise MetricsAddressError(f"{str(address)!r} can't be listened on: {reason}; change it") from error
    return runner
