"""Serves the dashboard on loopback.

Other local users and web pages in the operator's browser can reach the port. A random token in the path keeps
them out, and the Host check defeats DNS rebinding. No part of a request is passed on to the cluster.
"""

from __future__ import annotations

import secrets
import socket
from collections.abc import Callable
from importlib.resources import files

from aiohttp import web
from aiohttp.typedefs import Handler

from clustercli.dashboard.state import DashboardState

# Any port is accepted, because an SSH tunnel may use a different one.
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


def serve(state: DashboardState, listener: socket.socket, on_ready: Callable[[str], None]) -> None:
    """Serve on a loopback socket until SIGINT or SIGTERM. `on_ready` gets the secret URL."""
    token = secrets.token_urlsafe(24)
    host, port = listener.getsockname()
    url = f"http://{host}:{port}/{token}/"
    web.run_app(
        _application(state, token),
        sock=listener,
        access_log=None,
        shutdown_timeout=1.0,
        print=lambda _: on_ready(url),
    )


def _application(state: DashboardState, token: str) -> web.Application:
    folder = files("clustercli.dashboard") / "static"
    assets = {path: ((folder / name).read_text("utf-8"), kind) for path, (name, kind) in _ASSETS.items()}

    @web.middleware
    async def authorize(request: web.Request, handler: Handler) -> web.StreamResponse:
        given = request.path.removeprefix("/").partition("/")[0].encode(errors="replace")
        local = request.headers.get("Host", "").partition(":")[0] in _HOSTS
        if not (local and secrets.compare_digest(given, token.encode())):
            raise web.HTTPForbidden(text="Open the exact URL that clustercli dashboard printed.")
        return await handler(request)

    async def respond(request: web.Request) -> web.Response:
        path = request.match_info["path"]
        if path == "state.json":
            return web.json_response(await state.read())
        if path not in assets:
            raise web.HTTPNotFound
        text, kind = assets[path]
        return web.Response(text=text, content_type=kind)

    async def add_headers(_request: web.Request, response: web.StreamResponse) -> None:
        response.headers.update(_HEADERS)

    application = web.Application(middlewares=[authorize, web.normalize_path_middleware()])
    application.router.add_get("/{token}/{path:.*}", respond)
    application.on_response_prepare.append(add_headers)
    return application
