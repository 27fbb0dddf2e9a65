"""Namespace commands: namespace list, namespace clear, namespace prune."""

from __future__ import annotations

from functools import partial
from typing import Annotated

import typer

from akv.v1 import cache_pb2
from clustercli.groups import new_group
from clustercli.output import escape_controls, to_document
from clustercli.render import cache as render_cache
from clustercli.session import WRITE_SECONDS, WatchEvery, WatchFlag, Yes, confirm, session_of


def register(app: typer.Typer) -> None:
    group = new_group("List, clear and prune cache namespaces.")
    group.command("list")(list_namespaces)
    group.command("clear")(clear)
    group.command("prune")(prune)
    app.add_typer(group, name="namespace")


def list_namespaces(context: typer.Context, watch: WatchFlag = False, every: WatchEvery = 2.0) -> None:
    """List the namespaces that have blocks or a client, or were cleared since the last prune."""
    session = session_of(context)
    fetch = partial(session.fetch, "namespace list", cache_pb2.ListNamespacesRequest())
    session.present(fetch, render_cache.namespaces_table, watch, every)


def clear(context: typer.Context, name: Annotated[str, typer.Argument(help="The namespace.")]) -> None:
    """Make every block of a namespace unreachable."""
    session = session_of(context)
    response = session.call("namespace clear", cache_pb2.ClearNamespaceRequest(name=name), WRITE_SECONDS)
    session.show(to_document(response.namespace), partial(render_cache.cleared_text, program=session.program))
    for path, reason in sorted(response.unmarked_drives.items()):
        typer.echo(escape_controls(render_cache.unmarked_text(path, reason, session.program)), err=True)


def prune(context: typer.Context, yes: Yes = False) -> None:
    """Delete the records of earlier clears. Namespaces without a connected client lose their blocks."""
    session = session_of(context)
    if not yes:
        confirm("Every namespace without a connected client loses its blocks.", '"prune"', "prune")
    response = session.call("namespace prune", cache_pb2.PruneNamespacesRequest(), WRITE_SECONDS)
    session.show(to_document(response), render_cache.pruned_text)
