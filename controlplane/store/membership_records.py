"""Records that coordinate etcd membership changes.

`/cluster/joins/<host>` queues hosts that need a member. `/cluster/step` is an intent record: a membership
change cannot be part of a transaction, so the leader records it first and clears it afterwards. A new leader
completes or clears a pending step before starting another.

Functions raise `StoreError` if etcd fails, and `LeadershipLost` if a fenced write is rejected.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Literal
from urllib.parse import quote, unquote

from pydantic import Field

from controlplane.model.cards import NonEmptyStr
from controlplane.store import codec, kv, schema
from controlplane.store.client import EtcdClient
from controlplane.store.election import Leadership
from controlplane.store.errors import OutcomeUnknown
from controlplane.store.writes import delete_key, fenced_txn, put_if_changed

JOINS_PREFIX = schema.CLUSTER_PREFIX + b"joins/"

MemberId = Annotated[int, Field(ge=0, lt=2**64)]


@dataclass(frozen=True, slots=True)
class JoinRecord:
    """A host's request for an etcd member.

    Attributes:
        replaces: ID of the member whose data the host lost, or 0 for a new host.
        refused: If set, the reason the leader rejected the request. It is inactive until resubmitted.
    """

    host: NonEmptyStr
    peer_url: NonEmptyStr
    replaces: MemberId = 0
    refused: str = ""


_JOIN = codec.Codec(JoinRecord, "host")


def _join_key(host: str) -> bytes:
    return JOINS_PREFIX + quote(host, safe="").encode("ascii")


async def read_joins(client: EtcdClient) -> tuple[JoinRecord, ...]:
    """Return all join requests, oldest first."""
    response = await client.range(JOINS_PREFIX, kv.prefix_end(JOINS_PREFIX))
    pairs = sorted(response.kvs, key=lambda pair: pair.create_revision)
    return tuple(_decode_join(pair.key, pair.value) for pair in pairs)


async def write_join(client: EtcdClient, record: JoinRecord, fence: Leadership | None = None) -> bool:
    """Create or update a join request. Returns True if it changed.

    Resubmitting a refused request moves it to the back of the queue.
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


StepAction = Literal["add", "promote", "remove"]


@dataclass(frozen=True, slots=True)
class MembershipStep:
    """A membership change in progress.

    Attributes:
        member_id: The affected member, or 0 for `add`.
        members: IDs of all members before the change.
    """

    id: NonEmptyStr
    action: StepAction
    host: NonEmptyStr
    member_id: MemberId
    peer_url: NonEmptyStr
    members: tuple[int, ...]


STEP_CODEC = codec.Codec(MembershipStep)


async def begin_step(client: EtcdClient, leadership: Leadership, step: MembershipStep) -> bool:
    """Record a step. Returns False if another step is in progress."""
    operation = kv.put(schema.STEP_KEY, STEP_CODEC.encode(step))
    try:
        return await fenced_txn(client, leadership, [kv.absent(schema.STEP_KEY)], [operation])
    except OutcomeUnknown:
        return await read_step(client) == step


async def read_step(client: EtcdClient) -> MembershipStep | None:
    """Return the step in progress, or None."""
    pair = await client.get(schema.STEP_KEY)
    return None if pair is None else STEP_CODEC.decode(pair.value)


async def clear_step(client: EtcdClient, leadership: Leadership, step: MembershipStep) -> None:
    """Delete the step record if it still holds `step`. Idempotent."""
    pair = await client.get(schema.STEP_KEY)
    if pair is None or pair.value != STEP_CODEC.encode(step):
        return
    await fenced_txn(
        client, leadership, [kv.unchanged(schema.STEP_KEY, pair.mod_revision)], [kv.delete(schema.STEP_KEY)]
    )
