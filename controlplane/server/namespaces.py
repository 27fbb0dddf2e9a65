"""Lists and clears the namespaces of one server. The dataplane persists clears.

See docs/internals/architecture.md#clears.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from pathlib import Path

from akv.v1 import cache_pb2 as pb
from controlplane.base.backoff import Deadline
from controlplane.base.disk_errors import error_text, require_free_space
from controlplane.base.request_errors import InvalidRequest, ResourceExhausted, Unavailable
from controlplane.gateway.dataplane import DataplaneError
from controlplane.model.namespace_names import check_namespace_name, is_tenant, split_name
from controlplane.server.gateway import Gateway
from controlplane.server.peers.discovery import Discovery

_CLEAR_SECONDS = 30.0
_POLL_SECONDS = 0.5


async def list_namespaces(
    gateway: Gateway, discovery: Discovery | None, stored: Iterable[str] = ()
) -> dict[str, pb.CacheNamespace]:
    """Return the namespaces that have a client, had an engine, were cleared or are in `stored`, by name.

    Tenants are listed in the same way, by their full names.

    Raises:
        Unavailable: The dataplane does not answer.
    """
    try:
        cleared = await gateway.client.list_clears()
        status = await gateway.client.get_status()
        clears = (await discovery.merge_clears(gateway, {})).clears if discovery else {}
    except DataplaneError as error:
        raise unanswered_error(error) from error
    namespaces = {namespace.name: namespace for namespace in cleared}
    in_use = {state.name: state.generation for state in status.namespace_states}
    in_use |= status.tenant_generations
    for name, generation in in_use.items():
        namespaces.setdefault(name, pb.CacheNamespace(name=name, generation=generation))
    add_entries(namespaces, [*stored, *(tenant.name for tenant in status.tenants)], status.model_uses)
    for name, namespace in namespaces.items():
        namespace.gateways = int(name in in_use)
        namespace.gateways_behind = 0
        if discovery is not None and name in clears:
            namespace.gateways_behind = len(discovery.peers_behind(name, clears[name]))
    return dict(sorted(namespaces.items()))


def add_entries(
    namespaces: dict[str, pb.CacheNamespace], names: Iterable[str], model_uses: Sequence[pb.ModelUse]
) -> None:
    """Add `names`, the namespaces' models, and the namespace of every tenant to `namespaces`."""
    wanted = {*namespaces, *names, *(use.namespace for use in model_uses)}
    wanted |= {split_name(name)[0] for name in wanted}
    for name in wanted - namespaces.keys():
        namespaces[name] = pb.CacheNamespace(name=name)
    for use in model_uses:
        namespaces[use.namespace].models.append(use)


def no_room_text(name: str) -> str:
    """Explain the refusal of a clear for which the gateway has no record left."""
    fix = "stop the server and its peers, and run `akv namespace prune` on each, which empties their caches"
    if is_tenant(name):
        fix = f"clear the whole namespace instead, or {fix}"
    kind = "tenants" if is_tenant(name) else "namespaces"
    return f"nothing was cleared, because too many {kind} have a record of a clear; {fix}"


def unanswered_error(error: DataplaneError) -> Unavailable:
    return Unavailable(f"the gateway does not answer ({error}); run akv status")


async def clear_namespace(gateway: Gateway, discovery: Discovery | None, name: str) -> pb.CacheNamespace:
    """Clear a namespace or a tenant, and return once the clear is durable.

    Raises:
        InvalidRequest: The name is invalid.
        ResourceExhausted: No record is left, or the state directory cannot be written. Nothing was cleared.
        Unavailable: The gateway or a peer did not confirm the clear.
    """
    try:
        check_namespace_name(name)
    except ValueError as error:
        raise InvalidRequest(f"the name {error}") from None
    try:
        await asyncio.to_thread(require_free_space, Path(gateway.config.state_dir))
    except OSError as error:
        raise ResourceExhausted(f"nothing was cleared, because {error_text(error)}") from error
    try:
        is_saved = await gateway.client.save_clear(name, _CLEAR_SECONDS)
    except DataplaneError as error:
        raise Unavailable(
            f"the gateway did not confirm the clear ({error}); see its log, and try again"
        ) from error
    if not is_saved:
        raise ResourceExhausted(no_room_text(name))
    if discovery is not None:
        await _wait_for_peers(gateway, discovery, name)
    return (await list_namespaces(gateway, discovery))[name]


async def _wait_for_peers(gateway: Gateway, discovery: Discovery, name: str) -> None:
    deadline = Deadline(_CLEAR_SECONDS)
    try:
        clear = (await discovery.merge_clears(gateway, {})).clears[name]
    except DataplaneError as error:
        raise Unavailable(f"the gateway stopped answering after the clear ({error}); try again") from error
    while behind := discovery.peers_behind(name, clear):
        if deadline.expired or not any(behind.values()):
            addresses = ", ".join(behind)
            kind = "tenant" if is_tenant(name) else "namespace"
            upgrade = ", and upgrade a peer whose release has no tenants" if is_tenant(name) else ""
            raise Unavailable(
                f"the {kind} is cleared here, but not yet on {addresses}; a peer serves the old blocks "
                f"until it reaches a server that has the clear, so run akv status there{upgrade}"
            )
        await asyncio.sleep(_POLL_SECONDS)
