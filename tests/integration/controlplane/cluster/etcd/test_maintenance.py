"""The steps of the NOSPACE recovery, against a real etcd with access control."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from akv.etcd import etcd_pb2 as pb
from controlplane.cluster.etcd import maintenance
from controlplane.etcd.access import GATEWAY_ROLE, GUARD_KEY, add_user, enable_access_control
from controlplane.etcd.client import EtcdClient
from controlplane.etcd.election import campaign, read_leader
from controlplane.etcd.errors import StoreUnavailable
from controlplane.etcd.lease import Lease
from controlplane.etcd.membership import list_members
from controlplane.security.pki import Role
from tests.support.tls_etcd import HOST, run_tls_etcd

QUOTA = 128 << 10
SECONDS = 60.0


async def grant_until_full(client: EtcdClient) -> None:
    request = pb.LeaseGrantRequest(ttl=10**9)
    while True:
        calls = (client.write(lambda e: e.lease.LeaseGrant, request) for _ in range(50))
        for result in await asyncio.gather(*calls, return_exceptions=True):
            if isinstance(result, Exception):
                raise result


async def test_recovery_frees_a_database_that_a_gateway_filled_with_leases(tmp_path: Path) -> None:
    with run_tls_etcd(tmp_path, QUOTA) as etcd:
        async with (
            etcd.client(etcd.host_files, SECONDS) as root,
            etcd.client(etcd.authority.issue(Role.GATEWAY, "pod-1"), SECONDS) as gateway,
        ):
            await enable_access_control(root, HOST)
            await add_user(root, "pod-1", GATEWAY_ROLE)
            lease = await Lease.grant(root, 600)
            await maintenance.compact_history(root)  # without the alarm, a candidate keeps its lease
            assert await campaign(root, lease, HOST) is not None
            with pytest.raises(StoreUnavailable, match="space exceeded"):
                await grant_until_full(gateway)

            await maintenance.compact_history(root)
            (member,) = await list_members(root)
            assert await maintenance.defragment_member(root, member) < QUOTA / 4
            assert await read_leader(root) is not None
            assert await root.get(GUARD_KEY) is not None
            await lease.close()
