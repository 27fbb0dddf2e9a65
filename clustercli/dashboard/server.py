"""Serves the dashboard on loopback.

Other local users, and web pages in the operator's browser, can reach the port. Every request must therefore
have a random token in its path, and a check of the Host header prevents DNS rebinding. No part of a request
is passed on to the cluster.
"""

from __future__ import annotations

import asyncio
import secrets
import signal
from collections.abc import Callable
from dataclasses import replace
from http import HTTPStatus
from importlib.resources import files

from clustercli.dashboard.state import DashboardState
from controlplane.base.addresses import HostPort
from controlplane.base.http.messages import Handler, Request, Response
from controlplane.base.http.server import serve_http

# Accepted names in the Host header. The port is not checked, because an SSH tunnel may use a different port.
_HOSTS = frozenset({"127.0.0.1", "localhost"})
_ASSETS = {
    "": ("index.html", "text/html"),
    "dashboard.css": ("dashboard.css", "text/css"),
    "dashboard.js": ("dashboard.js", "text/javascript"),
}
_HEADERS = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; "
        "base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'"
    ),
    "Cache-Control": "no-store",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}


async def serve(state: DashboardState, address: HostPort, on_ready: Callable[[str, int], None]) -> None:
    """Serve until SIGINT or SIGTERM. `on_ready` gets the secret URL and the port.

    Raises:
        OSError: The address cannot be bound.
    """
    token = secrets.token_urlsafe(24)
    stop = asyncio.Event()
    for signum in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(signum, stop.set)
    async with serve_http(address, _handler(state, token)) as port:
        on_ready(f"http://{address.host}:{port}/{token}/", port)
        await stop.wait()


def _handler(state: DashboardState, token: str) -> Handler:
    folder = files("clustercli.dashboard") / "static"
    assets = {
        path: Response((folder / name).read_bytes(), content_type=f"{kind}; charset=utf-8")
        for path, (name, kind) in _ASSETS.items()
    }

    async def respond(request: Request) -> Response:
        given, slash, path = request.path.removeprefix("/").partition("/")
        local = request.headers.get("host", "").partition(":")[0] in _HOSTS
        if not (local and secrets.compare_digest(given, token)):
            return Response.error(
                HTTPStatus.FORBIDDEN, "Open the exact URL that the dashboard command printed."
            )
        if request.method not in {"GET", "HEAD"}:
            return Response.error(HTTPStatus.METHOD_NOT_ALLOWED)
        if not slash:
            return Response(b"", HTTPStatus.PERMANENT_REDIRECT, headers={"Location": f"/{token}/"})
        if path == "state.json":
            return Response.json(await state.read())
        return assets.get(path, Response.error(HTTPStatus.NOT_FOUND))

    async def add_headers(request: Request) -> Response:
        response = await respond(request)
        return replace(response, headers={**response.headers, **_HEADERS})

    return add_headers
