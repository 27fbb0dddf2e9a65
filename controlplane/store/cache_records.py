"""Namespace generations and drain marks in etcd.

Every function raises `StoreError` if etcd is unavailable.
"""

from __future__ import annotations

import secrets
from collections.abc import Sequence
from dataclasses import replace

from akv.etcd import etcd_pb2 as pb

from controlplane.model.cards import ClusterSnapshot, RegistryEntry
from controlplane.model.generations import MAX_NAMES_PER_WRITE, DefaultGenerations, NamespaceRecord
from controlplane.store import codec, kv, schema
from controlplane.store.client import EtcdClient


def random_generation() -> str:
    """Return a generation that no namespace has had."""
    return secrets.token_hex(16)


async def write_clears(client: EtcdClient, records: Sequence[NamespaceRecord], revision: int) -> int:
    """Store generations that were derived from those at `revision`, and return the revision of the write.

    If one of those has changed since, random generations are stored instead, so a clear never has to retry.
    """
    keys = [schema.GENERATIONS_KEY, *(schema.namespace_key(record.name) for record in records)]
    response = await client.txn(
        [kv.not_newer(key, revision) for key in keys],
        [_put(record) for record in records],
        [_put(replace(record, generation=random_generation())) for record in records],
    )
    return response.header.revision


async def write_clear(client: EtcdClient, record: NamespaceRecord) -> None:
    """Store a random generation, whatever the previous one was."""
    await client.txn([], [_put(record)])


async def prune_generations(client: EtcdClient, snapshot: ClusterSnapshot, kept: dict[str, str]) -> bool:
    """Delete all records, and give each namespace outside `kept` a new generation.

    Returns:
        False if nothing was changed, because a namespace in `kept` may have been cleared since `snapshot`.
    """
    defaults = DefaultGenerations(snapshot.etcd_cluster_id, random_generation(), kept)
    not_cleared = [kv.not_newer(schema.namespace_key(name), snapshot.revision) for name in kept]
    if len(kept) > MAX_NAMES_PER_WRITE:
        not_cleared = [kv.prefix_not_newer(schema.NAMESPACES_PREFIX, snapshot.revision)]
    response = await client.txn(
        [kv.not_newer(schema.GENERATIONS_KEY, snapshot.revision), *not_cleared],
        [
            kv.delete_prefix(schema.NAMESPACES_PREFIX),
            kv.put(schema.GENERATIONS_KEY, codec.GENERATIONS.encode(defaults)),
        ],
    )
    return response.succeeded


def _put(record: NamespaceRecord) -> pb.RequestOp:
    return kv.put(schema.namespace_key(record.name), codec.NAMESPACE.encode(record))


async def write_drains(client: EtcdClient, entries: Sequence[RegistryEntry], revision: int) -> bool:
    """Store entries with new drain marks. Return False if the registry has changed since `revision`.

    The condition keeps concurrent calls from draining every card, or from undoing an operator's drain.
    """
    values = {schema.registry_key(entry.serial): codec.REGISTRY.encode(entry) for entry in entries}
    compare = [*map(kv.present, values), kv.prefix_not_newer(schema.REGISTRY_PREFIX, revision)]
    return (await client.txn(compare, [kv.put(key, value) for key, value in values.items()])).succeeded
