"""Namespace commands: namespace list, namespace clear, namespace prune."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Annotated, Any

import typer

from akv.v1 import cache_pb2
from clustercli.call import EXIT_FAILED, EXIT_USAGE, CallError
from clustercli.groups import new_group
from clustercli.output import escape_controls, to_document
from clustercli.render import cache as render_cache
from clustercli.render.tenants import tenant_documents
from clustercli.session import WRITE_SECONDS, Output, Session, WatchEvery, WatchFlag, Yes, confirm, session_of
from controlplane.model.namespace_names import check_own_name, full_name, split_name

Name = Annotated[str, typer.Argument(help="The namespace.")]
Tenant = Annotated[
    str | None, typer.Option("--tenant", metavar="TENANT", help="Clear only this tenant of the namespace.")
]
AllTenants = Annotated[
    bool, typer.Option("--all-tenants", help="Show every tenant, and not only each namespace's largest.")
]


def register(app: typer.Typer) -> None:
    group = new_group("List, clear and prune cache namespaces.")
    group.command("list")(list_namespaces)
    group.command("clear")(clear)
    group.command("prune")(prune)
    app.add_typer(group, name="namespace")


def list_namespaces(
    context: typer.Context, watch: WatchFlag = False, every: WatchEvery = 2.0, all_tenants: AllTenants = False
) -> None:
    """List the namespaces and tenants that have blocks or a client, or were cleared since the last prune."""
    session = session_of(context)

    def fetch() -> dict[str, Any]:
        listing = session.call("namespace list", cache_pb2.ListNamespacesRequest())
        traffic = None
        if listing.tenants:
            with suppress(CallError):  # Without a leader, the tenants' prompts are shown as unknown.
                traffic = session.call("namespace list", cache_pb2.GetTrafficRequest(with_tenants=True))
        return to_document(listing) | {"tenants": tenant_documents(listing, traffic)}

    session.present(fetch, partial(render_cache.namespaces_table, all_tenants=all_tenants), watch, every)


def clear(context: typer.Context, name: Name, tenant: Tenant = None) -> None:
    """Make every block of a namespace unreachable, or with --tenant only one tenant's blocks.

    If akv knows that no client has used the name, it records the clear, but the exit code is 1.
    """
    session = session_of(context)
    request = cache_pb2.ClearNamespaceRequest(name=name_to_clear(name, tenant))
    show_cleared(session, session.call("namespace clear", request, WRITE_SECONDS))


def name_to_clear(name: str, tenant: str | None) -> str:
    """Return the namespace's name or the tenant's full name. Raises CallError if a name is invalid."""
    try:
        check_own_name(name)
    except ValueError as error:
        raise CallError(f"namespace clear: the name {error}", EXIT_USAGE) from None
    if tenant is None:
        return name
    from akv_client.tenant_names import check_tenant_name  # noqa: PLC0415 - slow import

    try:
        check_tenant_name(tenant, name)  # An empty value must not clear the whole namespace.
    except ValueError as error:
        raise CallError(f"namespace clear: --tenant: {error}", EXIT_USAGE) from None
    return full_name(name, tenant)


def show_cleared(session: Session, response: cache_pb2.ClearNamespaceResponse) -> None:
    """Show the result of a clear. Raises CallError if no client has used the name."""
    name, tenant = split_name(response.namespace.name)
    document = to_document(response.namespace) | to_document(response.name_check)
    if tenant:
        document |= {"name": name, "tenant": tenant}
    similar = map(split_name, response.name_check.similar_names)
    document["similar_names"] = [{"name": other, "tenant": part or None} for other, part in similar]
    is_unused = document["used"] is False
    if session.output is Output.JSON or not is_unused:
        session.show(document, partial(render_cache.cleared_text, program=session.program))
    warn_unmarked(session, response)
    if is_unused:
        raise CallError(render_cache.unused_text(document, session.program), EXIT_FAILED)


def warn_unmarked(session: Session, response: cache_pb2.ClearNamespaceResponse) -> None:
    for path, reason in sorted(response.unmarked_drives.items()):
        typer.echo(escape_controls(render_cache.unmarked_text(path, reason, session.program)), err=True)


def prune(context: typer.Context, yes: Yes = False) -> None:
    """Delete the records of earlier clears. Namespaces and tenants that are not in use lose their blocks."""
    session = session_of(context)
    if not yes:
        consequences = (
            "Every namespace without a connected client loses its blocks, and so does every tenant that no "
            "gateway has served since its start. With thousands of namespaces or tenants, or if a gateway "
            "cannot report its tenants, some that are in use lose their blocks too."
        )
        confirm(consequences, '"prune"', "prune")
    response = session.call("namespace prune", cache_pb2.PruneNamespacesRequest(), WRITE_SECONDS)
    session.show(to_document(response), render_cache.pruned_text)
