"""Access to the card registry, host records and serial check results in etcd.

Every function raises `StoreError` if etcd is unavailable, and `RecordError` if a record it depends on is
invalid.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from urllib.parse import quote, unquote

from akv.etcd import etcd_pb2 as pb
from controlplane.base.backoff import Attempts
from controlplane.etcd import codec, kv, schema
from controlplane.etcd.client import EtcdClient
from controlplane.etcd.errors import StoreError, StoreUnavailable
from controlplane.etcd.writes import delete_key, put_if_changed, try_txn
from controlplane.model.card_check import CardCheck
from controlplane.model.cards import ClusterConfig, HostRecord, RegistryEntry

# Prefix of the serial check results, keyed by `<host>/<device>`. Gateways do not read these operator records.
CHECKS_PREFIX = schema.PRIVATE_PREFIX + b"checks/"
_CHECK = codec.Codec(CardCheck, "host", "device")
_MAX_ATTEMPTS = 6


class IdentityConflict(StoreError):
    """The serial is already registered with another NQN, or the NQN with another serial."""

    def __init__(self, registered: RegistryEntry, serial: str, nqn: str) -> None:
        super().__init__(
            f"card {serial} ({nqn}) is a duplicate of the registered card {registered.serial} "
            f"({registered.nqn}): two cards have one serial or one NQN, or the card was reinitialised (then "
            f"forget the registered one first, with clustercli cards forget {registered.serial})"
        )


async def register_card(client: EtcdClient, serial: str, nqn: str, uuid: str) -> RegistryEntry:
    """Register a card, or return its existing entry.

    The serial and the NQN identify the card. The UUID is not compared, because Linux nvmet generates a new
    UUID at every start.

    Raises:
        IdentityConflict: Only one of serial and NQN matches an existing entry.
    """
    async for _ in Attempts(_MAX_ATTEMPTS):
        entries, revision = await _read_registry(client)
        existing = next(
            (entry for entry in entries.values() if serial == entry.serial or nqn == entry.nqn), None
        )
        if existing is not None:
            if (existing.serial, existing.nqn) != (serial, nqn):
                raise IdentityConflict(existing, serial, nqn)
            return existing
        join_seq = 1 + max((entry.join_seq for entry in entries.values()), default=0)
        # Validate before writing, because an invalid entry would block all later registrations.
        entry = codec.REGISTRY.decode(codec.REGISTRY.encode(RegistryEntry(serial, nqn, uuid, join_seq)))
        key = schema.registry_key(serial)
        compare = [kv.absent(key), kv.prefix_not_newer(schema.REGISTRY_PREFIX, revision)]
        if await try_txn(client, compare, [kv.put(key, codec.REGISTRY.encode(entry))]):
            return entry
    raise StoreUnavailable(f"card {serial} could not be registered: every attempt conflicted or timed out")


async def forget_card(client: EtcdClient, serial: str) -> bool:
    """Delete a registry entry. Returns True if it existed."""
    return await delete_key(client, schema.registry_key(serial))


async def forget_card_if_unchanged(client: EtcdClient, serial: str, revision: int) -> bool:
    """Delete a registry entry, unless any registry entry was written after `revision`.

    Returns:
        True if the entry was deleted.

    Raises:
        OutcomeUnknown: The response was lost. Read the registry to determine the result.
    """
    key = schema.registry_key(serial)
    compare = [kv.present(key), kv.prefix_not_newer(schema.REGISTRY_PREFIX, revision)]
    return (await client.txn(compare, [kv.delete(key)])).succeeded


async def write_config_if_unchanged(client: EtcdClient, config: ClusterConfig, revision: int) -> bool:
    """Replace the cluster's configuration, unless it or a registry entry was written after `revision`.

    Returns:
        False if the caller should read again and retry.
    """
    compare = [
        kv.not_newer(schema.CONFIG_KEY, revision),
        kv.prefix_not_newer(schema.REGISTRY_PREFIX, revision),
    ]
    return await try_txn(client, compare, [kv.put(schema.CONFIG_KEY, codec.CONFIG.encode(config))])


async def _read_registry(client: EtcdClient) -> tuple[dict[str, RegistryEntry], int]:
    response = await client.range(schema.REGISTRY_PREFIX, kv.prefix_end(schema.REGISTRY_PREFIX))
    entries: dict[str, RegistryEntry] = {}
    for pair in response.kvs:
        key = schema.parse_key(pair.key)
        if key is not None:
            entries[key.name] = _decode_entry(key, pair.value)
    return entries, response.header.revision


def _decode_entry(key: schema.RecordKey, value: bytes) -> RegistryEntry:
    """Decode a registry entry. An invalid entry blocks registration, since the join order is then unknown."""
    try:
        return codec.REGISTRY.decode(value, serial=key.name)
    except codec.RecordError as error:
        raise codec.RecordError(f"record {key} is unreadable: {error}; forget that card first") from None


async def read_host(client: EtcdClient, host: str) -> HostRecord | None:
    """Return a host's record, or None if it has none."""
    pair = await client.get(schema.node_key(host))
    return None if pair is None else codec.HOST.decode(pair.value, host=host)


async def update_host(
    client: EtcdClient,
    host: str,
    change: Callable[[HostRecord | None], HostRecord | None],
    conditions: Sequence[pb.Compare] = (),
) -> HostRecord | None:
    """Update a host's record by compare-and-swap.

    Args:
        client: The etcd client.
        host: Host name.
        change: Maps the current record to the new record, or to None to skip the write. May run repeatedly.
        conditions: Additional compares that must hold for the write.

    Returns:
        The record after the update.

    Raises:
        StoreUnavailable: Every attempt conflicted, or `conditions` do not hold.
    """
    key = schema.node_key(host)
    async for _ in Attempts(_MAX_ATTEMPTS):
        pair = await client.get(key)
        current = None if pair is None else codec.HOST.decode(pair.value, host=host)
        desired = change(current)
        if desired is None or desired == current:
            return current
        compare = [kv.as_read(key, pair), *conditions]
        if await try_txn(client, compare, [kv.put(key, codec.HOST.encode(desired))]):
            return desired
    raise StoreUnavailable(f"cannot update host {host}: every attempt conflicted or timed out")


async def disable_host(
    client: EtcdClient, host: str, remaining_host: str, revision: int
) -> HostRecord | None:
    """Disable a host, provided that the record of `remaining_host` is unchanged since `revision`.

    The condition keeps concurrent removals from disabling every host.

    Raises:
        StoreUnavailable: The condition failed. Read the hosts again before retrying.
    """
    conditions = [kv.not_newer(schema.node_key(remaining_host), revision)]
    return await update_host(
        client, host, lambda record: record and replace(record, enabled=False), conditions
    )


async def read_checks(client: EtcdClient, *, seconds: float | None = None) -> tuple[CardCheck, ...]:
    """Return all valid serial check results."""
    response = await client.range(CHECKS_PREFIX, kv.prefix_end(CHECKS_PREFIX), seconds=seconds)
    decoded = (_decode_check(pair.key, pair.value) for pair in response.kvs)
    return tuple(check for check in decoded if check is not None)


async def write_checks(client: EtcdClient, host: str, checks: Iterable[CardCheck]) -> tuple[CardCheck, ...]:
    """Replace a host's serial check results and return the results that changed.

    The keys are written separately, so a failure can leave a partial update.
    """
    desired = {_check_key(host, check.device): check for check in checks}
    prefix = CHECKS_PREFIX + quote(host, safe="").encode("ascii") + b"/"
    for pair in (await client.range(prefix, kv.prefix_end(prefix))).kvs:
        if pair.key not in desired:
            await delete_key(client, pair.key)
    return tuple(
        [check for key, check in desired.items() if await put_if_changed(client, key, _CHECK.encode(check))]
    )


def _check_key(host: str, device: str) -> bytes:
    return CHECKS_PREFIX + f"{quote(host, safe='')}/{quote(device, safe='')}".encode("ascii")


def _decode_check(key: bytes, value: bytes) -> CardCheck | None:
    """Decode a check result. Returns None for an invalid record, which the card's host will overwrite."""
    try:
        host, device = map(unquote, key.removeprefix(CHECKS_PREFIX).decode("ascii", "replace").split("/"))
        return _CHECK.decode(value, host=host, device=device)
    except (ValueError, codec.RecordError):
        return None
