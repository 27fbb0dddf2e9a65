"""The calls that free space in etcd. Each raises `StoreError` if it fails."""

from __future__ import annotations

import asyncio
from itertools import islice

from akv.etcd import etcd_pb2 as pb

from controlplane.base.backoff import Deadline
from controlplane.base.logging import get_logger
from controlplane.store.access import GUARD_KEY
from controlplane.store.client import EtcdClient
from controlplane.store.errors import Refusal, RequestRefused, StoreUnavailable
from controlplane.store.membership import Member, compact, defragment, disarm, list_alarms, member_status
from controlplane.store.schema import LEADER_KEY

COMPACT_SECONDS = 10.0
LEASE_CALL_SECONDS = 60.0
PARALLEL_REVOCATIONS = 64
RESUME_SECONDS = 10.0
RESUME_POLL_SECONDS = 0.1

log = get_logger("etcd-space")


async def compact_history(client: EtcdClient) -> None:
    """Discard all revisions but the latest and, during the NOSPACE alarm, the leases of others."""
    revision = (await client.range(b"/")).header.revision
    try:
        await compact(client, revision, seconds=COMPACT_SECONDS)
    except RequestRefused as error:
        if error.refusal is not Refusal.COMPACTED:
            raise
    log.info("etcd history compacted", revision=revision)
    if any(alarm.kind == "NOSPACE" for alarm in await list_alarms(client)):
        await _revoke_foreign_leases(client)


async def _revoke_foreign_leases(client: EtcdClient) -> None:
    """Revoke all leases but the guard's and the leader's. Any gateway can fill the database with them.

    No candidate can be harmed, because nobody wins an election during the alarm.
    """
    listed = await client.read(lambda e: e.lease.LeaseLeases, pb.LeaseLeasesRequest(), LEASE_CALL_SECONDS)
    own = {pair.lease for key in (GUARD_KEY, LEADER_KEY) if (pair := await client.get(key)) is not None}
    foreign = (pb.LeaseRevokeRequest(id=lease.id) for lease in listed.leases if lease.id not in own)
    log.info("revoking foreign etcd leases", leases=len(listed.leases) - len(own))
    while batch := list(islice(foreign, PARALLEL_REVOCATIONS)):
        calls = (client.read(lambda e: e.lease.LeaseRevoke, request, LEASE_CALL_SECONDS) for request in batch)
        for error in await asyncio.gather(*calls, return_exceptions=True):
            expired = isinstance(error, RequestRefused) and error.refusal is Refusal.LEASE_NOT_FOUND
            if isinstance(error, Exception) and not expired:
                raise error


async def defragment_member(client: EtcdClient, member: Member) -> int:
    """Defragment one voter, wait until it serves again, and return its database size in bytes."""
    try:
        await defragment(client, member.client_urls[0])
        deadline = Deadline(RESUME_SECONDS)
        while True:
            try:
                size = (await member_status(client, member.client_urls[0])).db_size
                break
            except StoreUnavailable:
                if deadline.expired:
                    raise
            await asyncio.sleep(RESUME_POLL_SECONDS)
    except KeyError:
        raise StoreUnavailable(f"{member.name} is no longer a member") from None
    log.info("etcd member defragmented", member=member.name, bytes=size)
    return size


async def disarm_nospace(client: EtcdClient) -> None:
    """Clear the NOSPACE alarm of every member."""
    for alarm in await list_alarms(client):
        if alarm.kind == "NOSPACE":
            await disarm(client, alarm)
