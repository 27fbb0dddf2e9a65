"""The dashboard command."""

from __future__ import annotations

import asyncio
from typing import Annotated

import typer

from clustercli.call import EXIT_FAILED, CallError
from clustercli.dashboard.state import DashboardState
from clustercli.session import session_of
from clustercli.target import LOOPBACK
from controlplane.base.addresses import HostPort


def register(app: typer.Typer) -> None:
    app.command("dashboard")(dashboard)


def dashboard(
    context: typer.Context,
    port: Annotated[
        int, typer.Option("--port", min=0, max=65535, help="Port on 127.0.0.1; 0 picks a free one.")
    ] = 0,
) -> None:
    """Serve a read-only live view of the cluster on loopback, and print its secret URL."""
    from clustercli.dashboard.server import serve  # noqa: PLC0415 - a top-level import slows every command

    state = DashboardState(session_of(context))
    try:
        asyncio.run(serve(state, HostPort(LOOPBACK, port), _announce))
    except OSError as error:
        raise CallError(f"dashboard: {error.strerror}; choose another --port", EXIT_FAILED) from None


def _announce(url: str) -> None:
    typer.echo("Open this URL in a browser, and keep it private. Press Ctrl-C to stop.", err=True)
    typer.echo(url)
