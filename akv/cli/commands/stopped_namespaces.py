"""`akv namespace list` and `akv namespace clear` while no server runs."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import typer

from clustercli.call import EXIT_FAILED, EXIT_UNREACHABLE, CallError
from clustercli.commands.namespaces import show_cleared, warn_unmarked
from clustercli.output import escape_controls, to_document
from clustercli.render.cache import namespaces_table
from clustercli.render.tenants import tenant_documents
from clustercli.session import Session
from controlplane.base.logging import configure_logging
from controlplane.gateway.server_paths import ServerPaths
from controlplane.model.namespace_names import is_tenant
from controlplane.server.errors import ServerError
from controlplane.server.stopped_cache import ServerRunningError, default_directories
from controlplane.server.stopped_namespaces import clear_stopped, list_stopped, manages_namespaces


def find_stopped(directory: Path | None) -> ServerPaths | None:
    """Return `directory` or the default directory, if it has a cache whose namespaces these commands manage.

    Raises:
        CallError: The directory is inaccessible, or the user must choose among several.
    """
    configure_logging("akv", level="error")  # The dataplane's modules would log to stdout.
    own, *others = [ServerPaths.inside(directory)] if directory else default_directories()
    with _server_errors():
        if manages_namespaces(own):
            return own
    if others:
        # The next start may take over one of these directories.
        names = ", ".join(str(paths.state) for paths in others)
        raise CallError(f"this host name has no cache; pass --dir with one of {names}", EXIT_UNREACHABLE)
    return None


def show_list(session: Session, paths: ServerPaths, *, all_tenants: bool) -> None:
    with _server_errors():
        listing = list_stopped(paths)
    typer.echo(escape_controls(f"akv: the server in {paths.state} is not running"), err=True)
    document = to_document(listing) | {"tenants": tenant_documents(listing, None), "status": None}
    session.show(document, partial(namespaces_table, all_tenants=all_tenants))


def try_clear(session: Session, paths: ServerPaths, name: str) -> bool:
    """Clear a namespace or a tenant, and show the result. Return False if a server holds the directory.

    Raises:
        CallError: Nothing was cleared, no client has used the name, or the server's peers lack the clear.
    """
    with _server_errors():
        try:
            cleared = clear_stopped(paths, name)
        except ServerRunningError:
            return False
    if cleared.peers:
        warn_unmarked(session, cleared.response)
        raise CallError(
            f"the {'tenant' if is_tenant(name) else 'namespace'} is cleared here, but not yet on the peers "
            f"(--peers {','.join(sorted(cleared.peers))}), because this server is stopped; they serve the "
            "old blocks until it starts with --peers, or until you run this command on one that is running",
            EXIT_FAILED,
        )
    show_cleared(session, cleared.response)
    return True


@contextmanager
def _server_errors() -> Iterator[None]:
    try:
        yield
    except ServerError as error:
        raise CallError(str(error), EXIT_FAILED) from None
