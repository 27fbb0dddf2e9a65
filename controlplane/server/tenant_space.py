"""Follows the space that tenants take on the server's own cards, for the metrics."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence

from controlplane.base.backoff import Deadline
from controlplane.health.namespace_usage import NamespaceUsageReader
from controlplane.model.namespace_names import is_tenant, namespace_id
from controlplane.server.card import Card

_READ_SECONDS = 10.0
# A reading runs a process for each card, so a server that knows of no tenant reads its cards only if other
# gateways use the cards too, and at this longer interval.
_IDLE_SECONDS = 60.0


class TenantSpace:
    """`used` has the bytes of reachable blocks by full name, and is empty unless every card has answered."""

    def __init__(self) -> None:
        self.used: Mapping[str, int] = {}

    async def run(
        self,
        reader: NamespaceUsageReader,
        cards: Sequence[Card],
        served_before: Sequence[str],
        serves_tenants: Callable[[], bool],
        *,
        shares_cards: bool,
    ) -> None:
        """Read the cards at intervals until cancelled. `served_before` has the names of earlier runs."""
        names = list(filter(is_tenant, served_before))
        idle = Deadline(0)
        while True:
            await asyncio.sleep(_READ_SECONDS)
            if not (names or serves_tenants() or (shares_cards and idle.expired)):
                continue
            idle = Deadline(_IDLE_SECONDS)
            usage = await reader.read({card.serial: (card.spec.nqn, card.addresses) for card in cards})
            if usage.unreported_cards:
                self.used = {}
            else:
                names = sorted(filter(is_tenant, usage.names))
                self.used = {name: usage.live[namespace_id(name)] for name in names}
