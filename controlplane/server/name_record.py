"""Checks the name in a clear against a running server's record of names, and against its cards."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from akv.v1 import cache_pb2 as pb
from controlplane.gateway.dataplane import DataplaneError
from controlplane.health.identify import CardIdentifier
from controlplane.health.name_check import card_doubt, check_name_on_cards
from controlplane.health.namespace_usage import NamespaceUsage, NamespaceUsageReader
from controlplane.server.components import Server
from controlplane.server.gateway import Gateway
from controlplane.server.namespaces import unanswered_error
from dataplane.namespaces import COMPLETE_FILE, read_names


async def check_running(server: Server, gateway: Gateway, usage: NamespaceUsage, name: str) -> pb.NameCheck:
    """Check a name. `usage` covers the server's and its peers' cards, which have every gateway's names.

    Raises:
        Unavailable: The dataplane does not answer.
    """
    try:
        status = await gateway.client.get_status()
        cleared = [entry.name for entry in await gateway.client.list_clears()]
    except DataplaneError as error:
        raise unanswered_error(error) from error
    served = await asyncio.to_thread(read_names, server.paths.work)
    # The dataplane saves and publishes a new name only after a moment.
    served += [*status.namespaces, *(tenant.name for tenant in status.tenants)]
    served += [use.namespace for use in status.model_uses]
    return await asyncio.to_thread(check_name_on_cards, name, usage, served, cleared, _doubt(server))


async def mark_complete_names(server: Server) -> None:
    """Record whether the saved names cover all blocks, because a stopped server's cards cannot be asked.

    Call this once the cards have started. Without peers, all later blocks come from this server's gateway.
    """
    if server.options.has_later_files:
        return
    marker = server.paths.work / COMPLETE_FILE
    with suppress(OSError):  # Without the marker, a stopped server takes no name for a mistake.
        marker.unlink(missing_ok=True)
        if not server.mode.is_self_contained or server.mode.peers or _doubt(server):
            return
        reader = NamespaceUsageReader(CardIdentifier(dhchap_secret_file=server.mode.secret_file))
        usage = await reader.read({card.serial: (card.spec.nqn, card.addresses) for card in server.cards})
        if card_doubt(usage, read_names(server.paths.work)) is None:
            marker.touch(0o600)


def _doubt(server: Server) -> str | None:
    if server.options.held_serials or server.options.unavailable_drives:
        return "a drive is out of service"
    if discovery := server.discovery:
        is_unanswered = any(peer.answer is None for peer in discovery.peers)
        if is_unanswered or discovery.names.unresolved or not discovery.has_asked:
            return "a peer has not answered"
    return None
