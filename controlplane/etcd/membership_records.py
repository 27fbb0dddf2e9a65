"""The queue of hosts that need an etcd member, at `/cluster/joins/<host>`.

Functions raise `StoreError` if etcd fails, and `LeadershipLost` if a fenced write is rejected.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from typing import Annotated
from urllib.parse import quote, unquote

from pydantic import Field

from controlplane.etcd import codec, kv, schema
from controlplane.etcd.client import EtcdClient
from controlplane.etcd.election import Leadership
from controlplane.etcd.writes import delete_key, put_if_changed
from controlplane.model.cards import NonEmptyStr

JOINS_PREFIX = schema.CLUSTER_PREFIX + b"joins/"

MemberId = Annotated[int, Field(ge=0, lt=2**64)]


@dataclass(frozen=True, slots=True)
class JoinRecord:
    """A host's request for an etcd member.

    Attributes:
        replaces: ID of the member whose data the host lost, or 0 for a new host.
        refused: If set, the leader's reason for rejecting the request, which is inactive until resubmitted.
    """

    host: NonEmptyStr
    peer_url: NonEmptyStr
    replaces: MemberId = 0
    refused: str = ""


_JOIN = codec.Codec(JoinRecord, "host")


def _join_key(host: str) -> bytes:
    return JOINS_PREFIX + quote(host, safe="").encode("ascii")


async def read_joins(client: EtcdClient, *, seconds: float | None = None) -> tuple[JoinRecord, ...]:
    """Return the readable join requests, oldest first."""
    response = await client.range(JOINS_PREFIX, kv.prefix_end(JOINS_PREFIX), seconds=seconds)
    joins = []
    for pair in sorted(response.kvs, key=lambda pair: pair.create_revision):
        with suppress(codec.RecordError):
            joins.append(_decode_join(pair.key, pair.value))
    return tuple(joins)


async def write_join(client: EtcdClient, record: JoinRecord, fence: Leadership | None = None) -> bool:
    """Create or update a join request. A refused request that is resubmitted moves to the back of the queue.

    Args:
        client: The etcd client.
        record: The request.
        fence: If given, write only while this leadership lasts.

    Returns:
        True if the record changed.
    """
    pair = await client.get(_join_key(record.host))
    if pair is not None and not record.refused and _decode_join(pair.key, pair.value).refused:
        await clear_join(client, record.host, fence)
    return await put_if_changed(client, _join_key(record.host), _JOIN.encode(record), fence)


async def read_join(client: EtcdClient, host: str) -> JoinRecord | None:
    """Return a host's join request, or None."""
    pair = await client.get(_join_key(host))
    return None if pair is None else _decode_join(pair.key, pair.value)


async def clear_join(client: EtcdClient, host: str, fence: Leadership | None = None) -> bool:
    """Delete a host's join request. Returns True if it existed."""
    return await delete_key(client, _join_key(host), fence)


def _decode_join(key: bytes, value: bytes) -> JoinRecord:
    return _JOIN.decode(value, host=unquote(key.removeprefix(JOINS_PREFIX).decode("ascii", "replace")))
