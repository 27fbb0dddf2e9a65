"""Leases against a real etcd."""

import asyncio

from akv.etcd import etcd_pb2 as pb
from controlplane.etcd import kv
from controlplane.etcd.client import EtcdClient
from controlplane.etcd.lease import HEDGE_SECONDS, Lease
from controlplane.etcd.watch import Watch
from tests.support.addresses import LoopbackNet
from tests.support.blackhole import black_hole
from tests.support.etcd import EtcdCluster
from tests.support.slow_link import slow_link
from tests.support.waiting import eventually

# Renewed after a third of this, which leaves room for a stall of the machine.
TTL = 6


async def test_lease_is_renewed_until_closed(etcd: EtcdCluster) -> None:
    async with EtcdClient(etcd.endpoints, call_seconds=5.0) as client:
        lease = await Lease.grant(client, TTL)
        await client.txn([], [kv.put(b"/l", b"1", lease.id)])
        assert lease.remaining() <= TTL
        await asyncio.sleep(TTL + 0.6)
        assert not lease.lost
        assert await client.get(b"/l") is not None
        await lease.close()
        assert lease.lost
        assert lease.remaining() == 0.0
        assert await client.get(b"/l") is None


async def test_revoked_lease_is_lost(etcd: EtcdCluster) -> None:
    async with EtcdClient(etcd.endpoints, call_seconds=5.0) as client:
        lease = await Lease.grant(client, TTL)
        await client.write(lambda e: e.lease.LeaseRevoke, pb.LeaseRevokeRequest(id=lease.id))
        await eventually(lambda: lease.lost, "the lease is lost")
        assert lease.lost
        await lease.close()


async def test_lease_expires_locally_during_outage(etcd_cluster: EtcdCluster) -> None:
    async with EtcdClient(etcd_cluster.endpoints) as client:
        lease = await Lease.grant(client, 2, seconds=5.0)
        for member in etcd_cluster.members:
            member.running.suspend()
        await eventually(lambda: lease.lost, "the lease is lost")
        for member in etcd_cluster.members:
            member.running.resume()
        await lease.close(revoke=False)


async def test_unrevoked_lease_keeps_keys_until_expiry(etcd: EtcdCluster) -> None:
    async with EtcdClient(etcd.endpoints, call_seconds=5.0) as client:
        lease = await Lease.grant(client, TTL)
        await client.txn([], [kv.put(b"/l", b"1", lease.id)])
        await lease.close(revoke=False)
        assert await client.get(b"/l") is not None
        revision = (await client.range(b"/l")).header.revision
        changed = asyncio.Event()
        watch = Watch(client.pool.candidates()[0], [b"/l"], revision, changed.set)
        await eventually(changed.is_set, "the lease expires")
        await watch.close()
        assert await client.get(b"/l") is None


async def test_lease_survives_endpoint_changes(etcd: EtcdCluster, loopback_net: LoopbackNet) -> None:
    with black_hole(loopback_net.host(1)) as silent:
        async with EtcdClient(etcd.endpoints, call_seconds=5.0) as client:
            lease = await Lease.grant(client, TTL)
            client.set_endpoints([silent, *etcd.endpoints])
            await asyncio.sleep(TTL / 2)
            client.set_endpoints(etcd.endpoints)
            await asyncio.sleep(TTL / 2 + 0.5)
            assert not lease.lost
            await lease.close()


async def test_lease_survives_slow_responses(etcd: EtcdCluster) -> None:
    async with (
        slow_link(etcd.endpoints[0], 1.2 * HEDGE_SECONDS) as endpoint,
        EtcdClient([endpoint], call_seconds=30.0) as client,
    ):
        lease = await Lease.grant(client, 3 * TTL)
        granted_at = client.clock()

        def renewed() -> bool:
            assert not lease.lost
            return client.clock() + lease.remaining() > granted_at + lease.ttl

        await eventually(renewed, "the lease is renewed")
        await lease.close(revoke=False)
