"""Consistent snapshots of the cluster's records.

This module is the trust boundary for data from etcd. The dataplane rejects a whole slot plan if any part is
invalid. Invalid records are therefore dropped here, so that one bad record cannot block changes to other
cards.
"""

from __future__ import annotations

import functools
from collections.abc import Iterable
from dataclasses import dataclass, replace

from akv.etcd import etcd_pb2 as pb
from controlplane.etcd import codec, kv, schema
from controlplane.etcd.client import EtcdClient
from controlplane.model.cards import (
    CardRecord,
    ClusterConfig,
    ClusterSnapshot,
    HealthRecord,
    HostRecord,
    RegistryEntry,
    UnreadableRecord,
)
from controlplane.model.generations import DefaultGenerations, NamespaceRecord, next_generation
from controlplane.model.namespace_names import is_namespace_name
from controlplane.model.nvme import is_uuid

DECODE_CACHE_SIZE = 16384
# The maximum number of paths per card that the dataplane accepts.
MAX_PATHS = 16
PREFIXES = (schema.CLUSTER_PREFIX, schema.TARGETS_PREFIX)
Record = (
    ClusterConfig
    | RegistryEntry
    | HostRecord
    | CardRecord
    | HealthRecord
    | NamespaceRecord
    | DefaultGenerations
)


async def read_snapshot(client: EtcdClient, *, seconds: float | None = None) -> ClusterSnapshot:
    """Read `/cluster/` and `/targets/` in one linearizable transaction.

    Returns:
        The snapshot. Invalid records are listed in its `problems` and `unreadable` fields.

    Raises:
        StoreError: etcd is unavailable or refused the read.
    """
    return (await _read_records(client, seconds)).snapshot


@dataclass(frozen=True, slots=True)
class _Records:
    """A snapshot, with the stored configuration and the number of keys per prefix."""

    snapshot: ClusterSnapshot
    config: list[pb.KeyValue]
    counts: list[int]

    def has_origin(self, header: pb.ResponseHeader, config: Iterable[pb.KeyValue]) -> bool:
        """Return True if a response comes from the same cluster, at the same revision or a later one."""
        same_cluster = header.cluster_id == self.snapshot.etcd_cluster_id and list(config) == self.config
        return same_cluster and header.revision >= self.snapshot.revision


class SnapshotPoller:
    """Polls for snapshots like `read_snapshot`, but transfers the records only if they may have changed.

    Every call to etcd is linearizable, so a member without a quorum cannot confirm a snapshot.
    """

    # The maximum number of etcd calls in one `poll`.
    MAX_CALLS = 3

    def __init__(self, client: EtcdClient) -> None:
        self._client = client
        self._records: _Records | None = None

    async def poll(self, changed_at: int = 0) -> ClusterSnapshot:
        """Return the current snapshot.

        Args:
            changed_at: The revision of a known change. If the cached snapshot is older, the records are read
                directly, without first checking for changes.

        Raises:
            StoreError: etcd is unavailable or refused the read.
        """
        # Clear the cache first, so that a failed poll discards the cached records. etcd's data may be
        # replaced during an outage.
        records, self._records = self._records, None
        if records is not None and records.snapshot.revision >= changed_at:
            self._records = await self._confirm(records)
        if self._records is None:
            self._records = await _read_records(self._client)
        return self._records.snapshot

    async def _confirm(self, records: _Records) -> _Records | None:
        """Return the records at the current revision, or None if they may have changed."""
        revision = records.snapshot.revision
        config = await self._client.range(schema.CONFIG_KEY)
        if not records.has_origin(config.header, config.kvs):
            return None
        if config.header.revision == revision:
            return records
        # The revision advanced, but possibly only for keys outside PREFIXES. The compares detect a write
        # under the prefixes, and the key counts detect a deletion.
        result = await self._client.txn(
            [kv.prefix_not_newer(prefix, revision) for prefix in PREFIXES],
            [kv.get(schema.CONFIG_KEY), *map(kv.count_prefix, PREFIXES)],
        )
        if not result.succeeded:
            return None
        config, *counted = (response.response_range for response in result.responses)
        if not records.has_origin(result.header, config.kvs) or [r.count for r in counted] != records.counts:
            return None
        return replace(records, snapshot=replace(records.snapshot, revision=result.header.revision))


async def _read_records(client: EtcdClient, seconds: float | None = None) -> _Records:
    result = await client.txn([], [kv.get_prefix(prefix) for prefix in PREFIXES], seconds=seconds)
    ranges = [response.response_range.kvs for response in result.responses]
    pairs = [pair for kvs in ranges for pair in kvs]
    return _Records(
        build_snapshot(result.header.revision, pairs, result.header.cluster_id),
        [pair for pair in pairs if pair.key == schema.CONFIG_KEY],
        [len(kvs) for kvs in ranges],
    )


def build_snapshot(revision: int, pairs: Iterable[pb.KeyValue], etcd_cluster_id: int = 0) -> ClusterSnapshot:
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
            records += _substitute_generation(key, pair.mod_revision)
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
        next((record for record in records if isinstance(record, DefaultGenerations)), DefaultGenerations()),
        etcd_cluster_id,
    )


def _substitute_generation(key: schema.RecordKey, mod_revision: int) -> list[Record]:
    """Return a substitute for an unreadable generation record, which has the effect of a clear.

    Omitting the record would restore an earlier generation and make cleared blocks visible again.
    """
    generation = next_generation("", f"unreadable {mod_revision}")
    if key.kind == "namespace" and is_namespace_name(key.name):
        return [NamespaceRecord(key.name, generation)]
    return [DefaultGenerations(default=generation)] if key.kind == "generations" else []


@functools.lru_cache(maxsize=DECODE_CACHE_SIZE)
def _decode_pair(key: bytes, value: bytes) -> tuple[schema.RecordKey | None, Record | str | None]:
    """Return the parsed key with its record or error message.

    The result is cached, because most records are unchanged from one snapshot to the next.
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
        case "config" | "generations":
            return codec.CONFIG.decode(value) if key.kind == "config" else codec.GENERATIONS.decode(value)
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
