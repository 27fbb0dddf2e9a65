"""Bounded event log at `/akv/events/<number>`, outside the prefixes that gateways poll."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from controlplane.base.backoff import Attempts
from controlplane.etcd import codec, kv, schema
from controlplane.etcd.client import EtcdClient
from controlplane.etcd.errors import StoreUnavailable
from controlplane.etcd.writes import try_txn
from controlplane.model.events import EVENTS_KEPT, MAX_TEXT, ClusterEvent, EventDetails

EVENTS_PREFIX = schema.PRIVATE_PREFIX + b"events/"
_DIGITS = 20
_MAX_ATTEMPTS = 8
# etcd allows 128 operations per transaction.
_MAX_DELETES = 64


@dataclass(frozen=True, slots=True)
class _StoredEvent(EventDetails):
    host: str


_EVENT = codec.Codec(_StoredEvent)


async def read_events(client: EtcdClient, *, seconds: float | None = None) -> tuple[ClusterEvent, ...]:
    """Return the retained events, oldest first, skipping invalid records.

    Raises:
        StoreError: etcd is unavailable.
    """
    response = await client.range(EVENTS_PREFIX, kv.prefix_end(EVENTS_PREFIX), seconds=seconds)
    decoded = (_decode(pair.key, pair.value) for pair in response.kvs)
    return tuple(event for event in decoded if event is not None)


async def append_events(client: EtcdClient, host: str, events: Sequence[EventDetails]) -> None:
    """Append events atomically and trim the log to `EVENTS_KEPT`.

    Delivery is at least once: a lost response can cause duplicates.

    Raises:
        StoreError: etcd is unavailable, or every attempt conflicted.
    """
    async for _ in Attempts(_MAX_ATTEMPTS):
        used = await _numbers(client)
        first = max(used, default=0) + 1
        operations = [
            kv.put(_key(first + offset), _encode(host, event)) for offset, event in enumerate(events)
        ]
        last = first + len(events) - 1
        old = sorted(number for number in used if number <= last - EVENTS_KEPT)
        operations += [kv.delete(_key(number)) for number in old[:_MAX_DELETES]]
        if await try_txn(client, [kv.absent(_key(first))], operations):
            return
    raise StoreUnavailable("cannot append events: every attempt conflicted or timed out")


async def _numbers(client: EtcdClient) -> list[int]:
    """Return the event numbers in use, including the numbers of invalid records."""
    response = await client.range(EVENTS_PREFIX, kv.prefix_end(EVENTS_PREFIX))
    return [number for pair in response.kvs if (number := _number(pair.key)) is not None]


def _number(key: bytes) -> int | None:
    digits = key.removeprefix(EVENTS_PREFIX)
    return int(digits) if len(digits) == _DIGITS and digits.isdigit() else None


def _key(number: int) -> bytes:
    return EVENTS_PREFIX + f"{number:0{_DIGITS}d}".encode("ascii")


def _encode(host: str, event: EventDetails) -> bytes:
    return _EVENT.encode(_StoredEvent(event.kind, event.subject, event.text[:MAX_TEXT], event.time, host))


def _decode(key: bytes, value: bytes) -> ClusterEvent | None:
    number = _number(key)
    if number is None:
        return None
    try:
        stored = _EVENT.decode(value)
    except codec.RecordError:
        return None
    return ClusterEvent(
        number, stored.host, EventDetails(stored.kind, stored.subject, stored.text, stored.time)
    )
