"""Consistent snapshots of the cluster's records.

This is the trust boundary for data from etcd. The dataplane rejects a plan as a whole, so invalid records are
dropped here one by one, and a single bad record cannot block changes to other cards.
"""

from __future__ import annotations

import functools
from collections.abc import Iterable
from dataclasses import replace

from akv.etcd import etcd_pb2 as pb

from controlplane.base.nvme import is_uuid
from controlplane.model.cards import (
    CardRecord,
    ClusterConfig,
    ClusterSnapshot,
    HealthRecord,
    HostRecord,
    RegistryEntry,
    UnreadableRecord,
)
from controlplane.model.namespaces import NamespaceRecord
from controlplane.store import codec, kv, schema
from controlplane.store.client import EtcdClient

DECODE_CACHE_SIZE = 2048
# The most paths per card that the dataplane accepts.
MAX_PATHS = 16
Record = ClusterConfig | RegistryEntry | HostRecord | CardRecord | HealthRecord | NamespaceRecord


async def read_snapshot(client: EtcdClient, *, seconds: float | None = None) -> ClusterSnapshot:
    """Read `/cluster/` and `/targets/` in one linearizable transaction.

    Returns:
        The snapshot. Invalid records are listed in its `problems` and `unreadable` fields.

    Raises:
        StoreError: etcd is unavailable or refused the read.
    """
    reads = [kv.get_prefix(schema.CLUSTER_PREFIX), kv.get_prefix(schema.TARGETS_PREFIX)]
    result = await client.txn([], reads, seconds=seconds)
    pairs = (pair for response in result.responses for pair in response.response_range.kvs)
    return build_snapshot(result.header.revision, pairs)


def build_snapshot(revision: int, pairs: Iterable[pb.KeyValue]) -> ClusterSnapshot:
    """Decode key-value pairs into a snapshot, ignoring unknown keys."""
    records: list[Record] = []
    problems: list[str] = []
    unreadable: list[UnreadableRecord] = []
    for pair in pairs:
        key, decoded = _decode_pair(pair.key, pair.value)
        if key is None:
            continue
        if isinstance(decoded, str):
            problems.append(f"record {key} is unreadable: {decoded}")
            unreadable.append(UnreadableRecord(key.kind, key.host, key.name))
        elif isinstance(decoded, CardRecord):
            card = replace(decoded, create_revision=pair.create_revision)
            records.append(_drop_unusable_fields(card, problems))
        elif decoded is not None:
            records.append(decoded)
    return ClusterSnapshot(
        revision,
        next((record for record in records if isinstance(record, ClusterConfig)), None),
        tuple(record for record in records if isinstance(record, RegistryEntry)),
        tuple(record for record in records if isinstance(record, HostRecord)),
        tuple(record for record in records if isinstance(record, CardRecord)),
        tuple(record for record in records if isinstance(record, HealthRecord)),
        tuple(problems),
        tuple(unreadable),
        tuple(record for record in records if isinstance(record, NamespaceRecord)),
    )


@functools.lru_cache(maxsize=DECODE_CACHE_SIZE)
def _decode_pair(key: bytes, value: bytes) -> tuple[schema.RecordKey | None, Record | str | None]:
    """Return the parsed key with its record or error message.

    Cached because a gateway decodes the same records on every poll.
    """
    parsed = schema.parse_key(key)
    if parsed is None:
        return None, None
    try:
        return parsed, _decode_record(parsed, value)
    except codec.RecordError as error:
        return parsed, str(error)


def _decode_record(key: schema.RecordKey, value: bytes) -> Record:
    match key.kind:
        case "config":
            return codec.CONFIG.decode(value)
        case "registry":
            return codec.REGISTRY.decode(value, serial=key.name)
        case "namespace":
            return codec.NAMESPACE.decode(value, name=key.name)
        case "node":
            return codec.HOST.decode(value, host=key.host)
        case "card":
            return codec.CARD.decode(value, host=key.host, device=key.name)
        case "health":
            return codec.HEALTH.decode(value, host=key.host, device=key.name)


def _drop_unusable_fields(card: CardRecord, problems: list[str]) -> CardRecord:
    """Drop excess paths and a malformed UUID, adding a message to `problems`. The card stays usable."""
    if len(card.paths) > MAX_PATHS:
        problems.append(f"{card.host} {card.device}: only the first {MAX_PATHS} addresses are used")
        card = replace(card, paths=card.paths[:MAX_PATHS])
    if card.uuid and not is_uuid(card.uuid):
        problems.append(f"{card.host} {card.device}: invalid UUID {card.uuid[:40]!r}; using any KV namespace")
        card = replace(card, uuid="")
    return card
