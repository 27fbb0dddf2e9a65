"""Namespace generations and drain marks in etcd.

Every function raises `StoreError` if etcd is unavailable.
"""

from __future__ import annotations

import secrets
from collections.abc import Sequence
from dataclasses import replace

from akv.etcd import etcd_pb2 as pb
from controlplane.etcd import codec, kv, schema
from controlplane.etcd.client import EtcdClient
from controlplane.model.cards import ClusterSnapshot, RegistryEntry
from controlplane.model.generations import MAX_NAMES_PER_WRITE, DefaultGenerations, NamespaceRecord

_TAGS = 128


def random_generation(*replaced: str) -> str:
    """Return a generation that no namespace has had, as 32 hex digits.

    The low 7 bits of the first byte follow the highest such bits in `replaced`, because software cards tell
    generations apart by these bits (docs/internals/architecture.md#eviction).
    """
    tag = max(int(generation[:2] or "0", 16) % _TAGS for generation in replaced) + 1
    return f"{tag % _TAGS:02x}{secrets.token_hex(15)}"


async def write_clears(client: EtcdClient, records: Sequence[NamespaceRecord], revision: int) -> int:
    """Store the generations of cleared namespaces in one transaction.

    If the default generation or one of these namespaces has changed since `revision`, the transaction stores
    random generations instead. A conflict therefore never requires a retry.

    Args:
        client: The etcd client.
        records: At most `MAX_NAMES_PER_WRITE` namespaces.
        revision: The etcd revision of the previous generations, from which `records` were derived.

    Returns:
        The revision of the write.
    """
    keys = [schema.GENERATIONS_KEY, *(schema.namespace_key(record.name) for record in records)]
    response = await client.txn(
        [kv.not_newer(key, revision) for key in keys],
        [_put(record) for record in records],
        [_put(replace(record, generation=random_generation(record.generation))) for record in records],
    )
    return response.header.revision


async def write_clear(client: EtcdClient, record: NamespaceRecord) -> None:
    """Store a namespace record unconditionally. `record.generation` must come from `random_generation`."""
    await client.txn([], [_put(record)])


async def prune_generations(client: EtcdClient, snapshot: ClusterSnapshot, kept: dict[str, str]) -> bool:
    """Delete all namespace records, and give each namespace outside `kept` a new generation.

    Args:
        client: The etcd client.
        snapshot: The records from which `kept` was chosen.
        kept: The generations to preserve, by namespace name.

    Returns:
        False if nothing was changed, because another prune or a clear of a namespace in `kept` may have
        happened since `snapshot`.
    """
    table = snapshot.generations
    generation = random_generation(table.default, *table.namespaces.values())
    defaults = DefaultGenerations(snapshot.etcd_cluster_id, generation, kept)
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
    """Store registry entries with new drain marks, unless the registry was written after `revision`.

    The condition keeps concurrent calls from draining every card, or from undoing an operator's drain.

    Returns:
        False if nothing was written, because of that condition or because an entry no longer exists.

    Raises:
        OutcomeUnknown: The response was lost. Read the registry to determine the result.
    """
    values = {schema.registry_key(entry.serial): codec.REGISTRY.encode(entry) for entry in entries}
    compare = [*map(kv.present, values), kv.prefix_not_newer(schema.REGISTRY_PREFIX, revision)]
    return (await client.txn(compare, [kv.put(key, value) for key, value in values.items()])).succeeded
