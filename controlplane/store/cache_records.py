"""Namespace generations and drain marks in etcd.

Every function raises `StoreError` if etcd is unavailable, and `RecordError` if its input is invalid.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace

from controlplane.base.backoff import Attempts
from controlplane.model.cards import RegistryEntry
from controlplane.model.namespaces import NamespaceRecord
from controlplane.store import codec, kv, schema
from controlplane.store.client import EtcdClient
from controlplane.store.errors import OutcomeUnknown, StoreUnavailable

_MAX_ATTEMPTS = 6


async def advance_generation(client: EtcdClient, name: str, propose: Callable[[int], int]) -> int:
    """Raise a namespace's generation to `propose(current)`, never lowering it, and return the result."""
    key = schema.namespace_key(name)
    async for _ in Attempts(_MAX_ATTEMPTS):
        pair, current = await client.get(key), 0
        with suppress(codec.RecordError):  # An unreadable record is replaced.
            current = codec.NAMESPACE.decode(pair.value, name=name).generation if pair else 0
        generation = propose(current)
        if generation <= current:
            return current
        value = codec.NAMESPACE.encode(NamespaceRecord(name, generation))
        codec.NAMESPACE.decode(value, name=name)
        compare = [kv.unchanged(key, pair.mod_revision if pair else 0)]
        with suppress(OutcomeUnknown):
            if (await client.txn(compare, [kv.put(key, value)])).succeeded:
                return generation
    raise StoreUnavailable(f"cannot clear namespace {name!r}: every attempt conflicted or timed out")


async def set_draining(client: EtcdClient, entry: RegistryEntry, draining: bool, revision: int) -> None:
    """Mark a card, provided that the registry is unchanged since `revision`.

    The condition keeps concurrent calls from draining every card.
    """
    key = schema.registry_key(entry.serial)
    compare = [kv.present(key), kv.prefix_not_newer(schema.REGISTRY_PREFIX, revision)]
    value = codec.REGISTRY.encode(replace(entry, draining=draining))
    if not (await client.txn(compare, [kv.put(key, value)])).succeeded:
        raise StoreUnavailable("the card registry changed at the same time")
