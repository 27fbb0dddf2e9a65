"""Compare-and-swap writes that skip unchanged values.

After a lost response the key is read again. The retry compares revisions, so a delayed first attempt cannot
apply twice. Functions raise `StoreError` if etcd fails. Functions that take a `fence` raise `LeadershipLost`
if the caller is no longer the leader.
"""

from __future__ import annotations

from collections.abc import Sequence

from akv.etcd import etcd_pb2 as pb
from controlplane.base.backoff import Attempts
from controlplane.etcd import codec, kv, schema
from controlplane.etcd.client import EtcdClient
from controlplane.etcd.election import Leadership, LeadershipLost
from controlplane.etcd.errors import OutcomeUnknown, StoreUnavailable
from controlplane.model.cards import CardRecord, ClusterConfig, HealthRecord
from controlplane.model.generations import DefaultGenerations

_MAX_ATTEMPTS = 4


async def create_cluster(client: EtcdClient, config: ClusterConfig, generation: str = "") -> ClusterConfig:
    """Store the cluster's configuration, unless etcd already contains a configuration.

    Args:
        client: The etcd client.
        config: The new cluster's identity.
        generation: The default generation of the cluster's namespaces.

    Returns:
        The configuration in etcd, which differs from `config` if another host created the cluster first.

    Raises:
        OutcomeUnknown: No attempt was confirmed. Retrying is safe.
    """
    value = codec.CONFIG.encode(config)
    generations = DefaultGenerations((await client.range(schema.CONFIG_KEY)).header.cluster_id, generation)
    async for _ in Attempts(_MAX_ATTEMPTS):
        try:
            response = await client.txn(
                [kv.absent(schema.CONFIG_KEY)],
                [
                    kv.put(schema.CONFIG_KEY, value),
                    kv.put(schema.GENERATIONS_KEY, codec.GENERATIONS.encode(generations)),
                ],
                [kv.get(schema.CONFIG_KEY)],
            )
        except OutcomeUnknown:
            continue
        if response.succeeded:
            return config
        return codec.CONFIG.decode(response.responses[0].response_range.kvs[0].value)
    raise OutcomeUnknown("etcd did not confirm the write of the cluster configuration")


async def write_card(client: EtcdClient, record: CardRecord) -> bool:
    """Store a card record. Returns True if it changed."""
    return await put_if_changed(
        client, schema.card_key(record.host, record.device), codec.CARD.encode(record)
    )


async def write_health(client: EtcdClient, record: HealthRecord, fence: Leadership) -> bool:
    """Store a health record. Returns True if it changed."""
    key = schema.health_key(record.host, record.device)
    return await put_if_changed(client, key, codec.HEALTH.encode(record), fence)


async def delete_card(client: EtcdClient, host: str, device: str) -> bool:
    """Delete a card record, leaving its registry entry. Returns True if it existed."""
    return await delete_key(client, schema.card_key(host, device))


async def delete_health(client: EtcdClient, host: str, device: str, fence: Leadership) -> bool:
    """Delete a health record. Returns True if it existed."""
    return await delete_key(client, schema.health_key(host, device), fence)


async def put_if_changed(
    client: EtcdClient, key: bytes, value: bytes, fence: Leadership | None = None
) -> bool:
    """Set `key` to `value`. Returns False if it already had that value."""
    async for _ in Attempts(_MAX_ATTEMPTS):
        current = await client.get(key)
        if current is not None and current.value == value:
            return False
        if await try_txn(client, [kv.as_read(key, current)], [kv.put(key, value)], fence):
            return True
    raise StoreUnavailable(f"cannot write {key.decode()}: every attempt conflicted or timed out")


async def delete_key(client: EtcdClient, key: bytes, fence: Leadership | None = None) -> bool:
    """Delete `key`. Returns True if it existed."""
    async for _ in Attempts(_MAX_ATTEMPTS):
        current = await client.get(key)
        if current is None:
            return False
        if await try_txn(client, [kv.as_read(key, current)], [kv.delete(key)], fence):
            return True
    raise StoreUnavailable(f"cannot delete {key.decode()}: every attempt conflicted or timed out")


async def try_txn(
    client: EtcdClient,
    compare: Sequence[pb.Compare],
    success: Sequence[pb.RequestOp],
    fence: Leadership | None = None,
) -> bool:
    """Run a transaction. Returns False after a conflict or a lost response, so read again before a retry."""
    try:
        if fence is not None:
            return await fenced_txn(client, fence, compare, success)
        return (await client.txn(compare, success)).succeeded
    except OutcomeUnknown:
        return False


async def fenced_txn(
    client: EtcdClient,
    fence: Leadership,
    compare: Sequence[pb.Compare],
    success: Sequence[pb.RequestOp],
) -> bool:
    """Run a transaction that commits only for the current leader. Returns False if `compare` failed."""
    response = await client.txn([*fence.compares(), *compare], success, [kv.get(schema.LEADER_KEY)])
    if response.succeeded:
        return True
    pairs = response.responses[0].response_range.kvs
    if not pairs or not fence.is_held_by(pairs[0]):
        raise LeadershipLost("this process is no longer the leader")
    return False
