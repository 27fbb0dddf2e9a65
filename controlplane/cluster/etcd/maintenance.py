"""The calls that free space in etcd. Each raises `StoreError` if it fails."""

from __future__ import annotations

import asyncio

from controlplane.base.backoff import Deadline
from controlplane.base.logging import get_logger
from controlplane.etcd.access import GUARD_KEY
from controlplane.etcd.client import EtcdClient
from controlplane.etcd.errors import Refusal, RequestRefused, StoreUnavailable
from controlplane.etcd.lease import revoke_other_leases
from controlplane.etcd.membership import Member, compact, defragment, disarm, list_alarms, member_status
from controlplane.etcd.schema import LEADER_KEY

RESUME_SECONDS = 10.0
RESUME_POLL_SECONDS = 0.1

log = get_logger("etcd-space")


async def compact_history(client: EtcdClient) -> None:
    """Discard all revisions but the latest. During a NOSPACE alarm, also revoke all unneeded leases."""
    revision = (await client.range(b"/")).header.revision
    try:
        await compact(client, revision)
    except RequestRefused as error:
        if error.refusal is not Refusal.COMPACTED:
            raise
    log.info("etcd history compacted", revision=revision)
    # Any gateway can fill the database with leases, so revoke all but the leases of these two keys. No
    # candidate loses a lease that it needs, because no election can take place during the alarm.
    if any(alarm.kind == "NOSPACE" for alarm in await list_alarms(client)):
        await revoke_other_leases(client, (GUARD_KEY, LEADER_KEY))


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
