"""Typed wrappers for etcd's membership and maintenance calls.

Members are addressed by ID, because a member that never started has no name. All calls raise `StoreError` on
failure. After `OutcomeUnknown`, list the members to determine the result. An `endpoint` argument that is not
one of the client's endpoints raises `KeyError`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import TypeVar

from akv.etcd import etcd_pb2 as pb
from controlplane.etcd.client import EtcdClient
from controlplane.etcd.errors import StoreError, StoreUnavailable

MEMBER_CALL_SECONDS = 2.0
# The timeout is long, because a physical compaction waits for the disk.
COMPACT_SECONDS = 10.0
DEFRAGMENT_SECONDS = 30.0

T = TypeVar("T")

# A callback that runs just before each attempt to send a membership change, and raises to abort the change.
Guard = Callable[[], None]


@dataclass(frozen=True, slots=True)
class Member:
    """One etcd member. `name` and `client_urls` are empty until it starts for the first time."""

    id: int
    name: str
    peer_urls: tuple[str, ...]
    client_urls: tuple[str, ...]
    learner: bool

    @property
    def started(self) -> bool:
        """True if the member has started at least once."""
        return bool(self.name)


@dataclass(frozen=True, slots=True)
class MemberStatus:
    """A member's self-reported status. `leader_id` is 0 if it has no leader. Sizes are in bytes."""

    member_id: int
    cluster_id: int
    leader_id: int
    learner: bool
    version: str
    raft_term: int
    raft_index: int
    applied_index: int
    revision: int
    db_size: int
    db_size_in_use: int
    errors: tuple[str, ...]

    @property
    def alarms(self) -> frozenset[str]:
        """The cluster's alarms, `NOSPACE` or `CORRUPT`, read without the Raft log write of `list_alarms`."""
        return frozenset(kind for kind in ("NOSPACE", "CORRUPT") for error in self.errors if kind in error)


@dataclass(frozen=True, slots=True)
class Alarm:
    """A raised alarm: `NOSPACE` or `CORRUPT`, and the member that raised it."""

    member_id: int
    kind: str


async def list_members(client: EtcdClient, *, linearizable: bool = True) -> list[Member]:
    """List the members. A non-linearizable call does not go through the quorum."""
    _, members = await read_members(client, linearizable=linearizable)
    return members


async def read_members(
    client: EtcdClient, *, linearizable: bool = True, seconds: float | None = None
) -> tuple[int, list[Member]]:
    """List the members, like `list_members`.

    Returns:
        The ID of the etcd cluster that responded, and its members.
    """
    request = pb.MemberListRequest(linearizable=linearizable)
    response = await client.read(lambda e: e.cluster.MemberList, request, seconds)
    return response.header.cluster_id, _members(response.members)


async def add_learner(
    client: EtcdClient, peer_url: str, *, guard: Guard = lambda: None
) -> tuple[Member, list[Member]]:
    """Add a learner.

    Returns:
        The new member and the full member list.

    Raises:
        StoreUnavailable: etcd is down, or answered "unhealthy cluster", which is normal shortly after a
            member connects. Retry for at least 10 s.
        RequestRefused: TOO_MANY_LEARNERS, PEER_URL_EXISTS or NOT_ENOUGH_STARTED.
    """
    request = pb.MemberAddRequest(peer_urls=[peer_url], is_learner=True)
    response = await client.write(
        lambda e: _guarded(guard, e.cluster.MemberAdd), request, MEMBER_CALL_SECONDS
    )
    return _member(response.member), _members(response.members)


async def remove_member(client: EtcdClient, member_id: int, *, guard: Guard = lambda: None) -> list[Member]:
    """Remove a member and return the remaining members.

    Raises:
        RequestRefused: MEMBER_NOT_FOUND.
    """
    request = pb.MemberRemoveRequest(id=member_id)
    response = await client.write(
        lambda e: _guarded(guard, e.cluster.MemberRemove), request, MEMBER_CALL_SECONDS
    )
    return _members(response.members)


async def promote_member(client: EtcdClient, member_id: int, *, guard: Guard = lambda: None) -> list[Member]:
    """Promote a learner to voter and return the member list.

    The call goes directly to the Raft leader. In etcd 3.5.30 a follower forwards the request without the
    caller's identity, so the request would time out if access control is enabled.

    Raises:
        RequestRefused: LEARNER_NOT_READY.
    """
    request = pb.MemberPromoteRequest(id=member_id)
    at = await _raft_leader(client)
    try:
        response = await client.write(
            lambda e: _guarded(guard, e.cluster.MemberPromote), request, MEMBER_CALL_SECONDS, at=at
        )
    except KeyError:
        raise StoreUnavailable(f"the Raft leader at {at} is no longer a member") from None
    return _members(response.members)


async def _raft_leader(client: EtcdClient) -> str | None:
    """Return the Raft leader's endpoint, or None if it is not among the client's endpoints."""

    async def leads(endpoint: str) -> bool:
        try:
            status = await member_status(client, endpoint)
        except (StoreError, KeyError):
            return False
        return status.member_id == status.leader_id

    endpoints = client.endpoints
    results = await asyncio.gather(*(leads(endpoint) for endpoint in endpoints))
    return next((endpoint for endpoint, is_leader in zip(endpoints, results, strict=True) if is_leader), None)


async def move_raft_leader(client: EtcdClient, endpoint: str, target_id: int) -> None:
    """Transfer Raft leadership from the leader at `endpoint` to the voter `target_id`."""
    request = pb.MoveLeaderRequest(target_id=target_id)
    await client.call_member(endpoint, lambda e: e.maintenance.MoveLeader, request, MEMBER_CALL_SECONDS)


async def member_status(client: EtcdClient, endpoint: str, *, seconds: float = 0.5) -> MemberStatus:
    """Return the status of the member at `endpoint`."""
    response = await client.call_member(endpoint, lambda e: e.maintenance.Status, pb.StatusRequest(), seconds)
    return MemberStatus(
        member_id=response.header.member_id,
        cluster_id=response.header.cluster_id,
        leader_id=response.leader,
        learner=response.is_learner,
        version=response.version,
        raft_term=response.raft_term,
        raft_index=response.raft_index,
        applied_index=response.raft_applied_index,
        revision=response.header.revision,
        db_size=response.db_size,
        db_size_in_use=response.db_size_in_use,
        errors=tuple(response.errors),
    )


async def list_alarms(client: EtcdClient) -> list[Alarm]:
    """Return the cluster's raised alarms. Unlike `MemberStatus.alarms`, each call writes a Raft log entry."""
    request = pb.AlarmRequest(action=pb.AlarmRequest.GET)
    response = await client.read(lambda e: e.maintenance.Alarm, request)
    return [Alarm(alarm.member_id, pb.AlarmType.Name(alarm.alarm)) for alarm in response.alarms]


async def disarm(client: EtcdClient, alarm: Alarm) -> None:
    """Clear an alarm. Idempotent."""
    request = pb.AlarmRequest(
        action=pb.AlarmRequest.DEACTIVATE, member_id=alarm.member_id, alarm=pb.AlarmType.Value(alarm.kind)
    )
    await client.read(lambda e: e.maintenance.Alarm, request, MEMBER_CALL_SECONDS)


async def compact(client: EtcdClient, revision: int) -> None:
    """Discard history before `revision`.

    Raises:
        RequestRefused: COMPACTED, if that history was already discarded.
    """
    request = pb.CompactRequest(revision=revision, physical=True)
    await client.write(lambda e: e.kv.Compact, request, COMPACT_SECONDS)


async def defragment(client: EtcdClient, endpoint: str) -> None:
    """Release a member's free database space. The member serves no requests meanwhile.

    The call times out after `DEFRAGMENT_SECONDS`.
    """
    await client.call_member(
        endpoint, lambda e: e.maintenance.Defragment, pb.DefragmentRequest(), DEFRAGMENT_SECONDS
    )


def _guarded(guard: Guard, rpc: T) -> T:
    guard()
    return rpc


def _members(members: Iterable[pb.Member]) -> list[Member]:
    return [_member(member) for member in members]


def _member(member: pb.Member) -> Member:
    return Member(
        member.id, member.name, tuple(member.peer_urls), tuple(member.client_urls), member.is_learner
    )
