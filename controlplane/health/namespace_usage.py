"""Reads the bytes of each namespace from the software cards."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace

from akv.v1 import cache_pb2 as pb
from controlplane.health.identify import CardIdentifier, IdentifyError, StoredNamespace
from controlplane.health.usage import identify_card
from controlplane.model.namespace_names import full_name, is_namespace_name, namespace_id, split_name
from controlplane.model.nvme import CardPath

# Leaves time for the rest of ListNamespaces, so that a dead card does not fail the call.
_READ_SECONDS = 4.0
_MAX_UINT64 = 2**64 - 1


@dataclass(slots=True)
class NamespaceUsage:
    """The sums over the cards. The counters have bytes by `namespace_id`.

    Attributes:
        unreported_cards: The serials of the cards that are missing from the sums.
        names: The namespaces and tenants that have blocks, and whose names some card knows.
        served: The names that have had a client, with or without blocks, as gateways have told the cards.
    """

    unreported_cards: set[str]
    names: set[str] = field(default_factory=set)
    served: set[str] = field(default_factory=set)
    live: Counter[int] = field(default_factory=Counter)
    retired: Counter[int] = field(default_factory=Counter)

    def add(self, serial: str, namespaces: Iterable[StoredNamespace]) -> None:
        self.unreported_cards.discard(serial)
        for stored in namespaces:
            self.live[stored.id] += stored.live_bytes
            self.retired[stored.id] += stored.retired_bytes
            if is_namespace_name(stored.name) and namespace_id(stored.name) == stored.id:
                self.served.add(stored.name)
                if stored.live_bytes or stored.retired_bytes:
                    self.names.add(stored.name)

    def describe(self, namespaces: Iterable[pb.CacheNamespace]) -> pb.ListNamespacesResponse:
        """Return `split_tenants` with the bytes, which stay unset unless every card has reported."""
        response = split_tenants(namespaces)
        response.unreported_cards.extend(sorted(self.unreported_cards))
        if not self.unreported_cards:
            self._add_bytes(response)
        return response

    def _add_bytes(self, response: pb.ListNamespacesResponse) -> None:
        ids = {namespace.name: {namespace_id(namespace.name)} for namespace in response.namespaces}
        for tenant in response.tenants:
            number = namespace_id(full_name(tenant.namespace, tenant.tenant))
            self._set_bytes(tenant, {number})
            ids.setdefault(tenant.namespace, set()).add(number)
        for namespace in response.namespaces:
            self._set_bytes(namespace, ids[namespace.name])
        named = set().union(*ids.values())
        unnamed = (count for number, count in (self.live + self.retired).items() if number not in named)
        response.unnamed_bytes = min(sum(unnamed), _MAX_UINT64)

    def _set_bytes(self, row: pb.CacheNamespace | pb.CacheTenant, ids: set[int]) -> None:
        row.used_bytes = min(sum(self.live[number] for number in ids), _MAX_UINT64)
        row.cleared_bytes = min(sum(self.retired[number] for number in ids), _MAX_UINT64)


def split_tenants(entries: Iterable[pb.CacheNamespace]) -> pb.ListNamespacesResponse:
    """Return the entries with a tenant's full name as `tenants`, and the others as `namespaces`."""
    response = pb.ListNamespacesResponse()
    for entry in entries:
        namespace, tenant = split_name(entry.name)
        if tenant:
            response.tenants.add(
                namespace=namespace,
                tenant=tenant,
                cleared=entry.cleared,
                gateways=entry.gateways if entry.HasField("gateways") else None,
                gateways_behind=entry.gateways_behind if entry.HasField("gateways_behind") else None,
            )
        else:
            response.namespaces.append(entry)
    return response


class NamespaceUsageReader:
    """Queries all cards concurrently. Callers take turns, which limits the number of `akv-nvme` processes."""

    def __init__(self, identifier: CardIdentifier) -> None:
        self._identifier = replace(identifier, lists_cache_namespaces=True)
        self._lock = asyncio.Lock()

    async def read(self, cards: Mapping[str, tuple[str, Sequence[CardPath]]]) -> NamespaceUsage:
        """Read the cards, which are given as their NQN and paths by serial."""
        usage = NamespaceUsage(unreported_cards=set(cards))

        async def read_card(serial: str) -> None:
            with suppress(IdentifyError):
                found = await identify_card(self._identifier, serial, *cards[serial])
                if found.cache_namespaces is not None:
                    usage.add(serial, found.cache_namespaces)

        with suppress(TimeoutError):
            async with asyncio.timeout(_READ_SECONDS), self._lock:
                await asyncio.gather(*map(read_card, cards))
        return usage
