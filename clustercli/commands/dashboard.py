"""The dashboard command."""

from __future__ import annotations

import asyncio
import os
import socket
from typing import Annotated

import typer

from clustercli.call import EXIT_FAILED, CallError
from clustercli.dashboard.state import DashboardState
from clustercli.session import session_of
from clustercli.target import LOOPBACK
from controlplane.base.addresses import HostPort

# A fixed port lets the same SSH tunnel work for every run.
_PREFERRED_PORT = 8800

Port = Annotated[
    int | None,
    typer.Option(
        "--port",
        min=0,
        max=65535,
        metavar="N",
        help=f"Port on 127.0.0.1. Default: {_PREFERRED_PORT}, or a free port if that one is taken.",
    ),
]


def register(app: typer.Typer) -> None:
    app.command("dashboard")(dashboard)


def dashboard(context: typer.Context, port: Port = None) -> None:
    """Serve a read-only live view of the cluster on loopback, and print its secret URL."""
    serve_dashboard(DashboardState(session_of(context), "akv run"), port)


def serve_dashboard(state: DashboardState, port: int | None) -> None:
    from clustercli.dashboard.server import serve  # noqa: PLC0415 - a top-level import slows every command

    for candidate in (_PREFERRED_PORT, 0) if port is None else (port,):
        try:
            asyncio.run(serve(state, HostPort(LOOPBACK, candidate), _announce))
        except OSError as error:
            reason = error.strerror
        else:
            return
    raise CallError(f"dashboard: {reason}; choose another --port", EXIT_FAILED)


def _announce(url: str, port: int) -> None:
    user = os.environ.get("SUDO_USER") or os.environ.get("USER")
    login = f"{user}@" if user else ""
    typer.echo("If your browser is on another machine, first run there:", err=True)
    typer.echo(f"  ssh -L {port}:{LOOPBACK}:{port} {login}{socket.gethostname()}", err=True)
    typer.echo("Open this URL in a browser, and keep it private. Press Ctrl-C to stop.", err=True)
    typer.echo(url)
