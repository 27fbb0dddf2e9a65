"""Membership and maintenance calls against a real etcd."""

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from akv.etcd import etcd_pb2 as pb
from controlplane.etcd import kv
from controlplane.etcd.client import EtcdClient
from controlplane.etcd.errors import Refusal, RequestRefused, StoreUnavailable
from controlplane.etcd.lease import Lease
from controlplane.etcd.membership import (
    Member,
    add_learner,
    compact,
    defragment,
    disarm,
    list_alarms,
    list_members,
    member_status,
    promote_member,
    remove_member,
)
from tests.support.addresses import LoopbackNet
from tests.support.etcd import EtcdCluster, run_etcd


async def add_when_healthy(client: EtcdClient, peer_url: str) -> tuple[Member, list[Member]]:
    """etcd calls itself unhealthy for some seconds after a start."""
    async with asyncio.timeout(60):
        while True:
            try:
                return await add_learner(client, peer_url)
            except StoreUnavailable as error:
                assert "unhealthy cluster" in str(error)  # noqa: PT017
                await asyncio.sleep(0.2)


async def fill(client: EtcdClient) -> None:
    for _ in range(100):
        await client.txn([], [kv.put(b"/big", b"x" * 100_000)])


async def test_learner_life_cycle_and_refusals(tmp_path: Path, loopback_net: LoopbackNet) -> None:
    with run_etcd(tmp_path, net=loopback_net) as cluster:
        async with EtcdClient(cluster.endpoints, call_seconds=5.0) as client:
            (voter,) = await list_members(client)
            assert (voter.started, voter.learner, voter.peer_urls) == (
                True,
                False,
                (cluster.members[0].peer_url,),
            )
            peer = f"http://{loopback_net.host(2)}:2380"
            learner, members = await add_when_healthy(client, peer)
            assert (learner.started, learner.learner, learner.peer_urls) == (False, True, (peer,))
            assert {member.id for member in members} == {voter.id, learner.id}
            third = f"http://{loopback_net.host(3)}:2380"
            refusals: list[tuple[Callable[[], Awaitable[object]], set[Refusal]]] = [
                (lambda: promote_member(client, learner.id), {Refusal.LEARNER_NOT_READY}),
                (lambda: promote_member(client, voter.id), {Refusal.NOT_A_LEARNER}),
                # IDs derive from the URL and the time in seconds, so either refusal is possible.
                (lambda: add_learner(client, peer), {Refusal.MEMBER_EXISTS, Refusal.PEER_URL_EXISTS}),
                (lambda: add_learner(client, third), {Refusal.TOO_MANY_LEARNERS}),
                (lambda: remove_member(client, 12345), {Refusal.MEMBER_NOT_FOUND}),
            ]
            for call, expected in refusals:
                with pytest.raises(RequestRefused) as caught:
                    await call()
                assert caught.value.refusal in expected
            assert [member.id for member in await remove_member(client, learner.id)] == [voter.id]


async def test_status_comes_from_the_addressed_member(etcd_cluster: EtcdCluster) -> None:
    async with EtcdClient(etcd_cluster.endpoints, call_seconds=5.0) as client:
        statuses = [await member_status(client, endpoint, seconds=5.0) for endpoint in client.endpoints]
        assert len({status.member_id for status in statuses}) == 3
        assert len({(status.cluster_id, status.leader_id) for status in statuses}) == 1
        assert statuses[0].version.startswith("3.")
        assert statuses[0].leader_id
        victim = etcd_cluster.follower()
        victim.running.kill()
        with pytest.raises(StoreUnavailable):
            await member_status(client, victim.endpoint)
        assert len(await list_members(client, linearizable=False)) == 3


async def test_recovery_from_nospace(tmp_path: Path) -> None:
    # The quota counts only committed data, and by default etcd commits once every 100 ms.
    flags = ("--quota-backend-bytes", str(1 << 20), "--backend-batch-limit", "1")
    with run_etcd(tmp_path, flags=flags) as cluster:
        async with EtcdClient(cluster.endpoints, call_seconds=5.0) as client:
            with pytest.raises(StoreUnavailable, match="space exceeded"):
                await fill(client)
            with pytest.raises(StoreUnavailable, match="space exceeded"):
                await Lease.grant(client, 5)
            (alarm,) = await list_alarms(client)
            assert alarm.kind == "NOSPACE"
            answer = await client.range(b"/big")
            await compact(client, answer.header.revision)
            await defragment(client, client.endpoints[0])
            await disarm(client, alarm)
            await disarm(client, alarm)
            assert await list_alarms(client) == []
            assert (await client.txn([], [kv.put(b"/small", b"x")])).succeeded
            with pytest.raises(RequestRefused) as caught:
                await client.read(lambda e: e.kv.Range, pb.RangeRequest(key=b"/big", revision=2))
            assert caught.value.refusal is Refusal.COMPACTED
