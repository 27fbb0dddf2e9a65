"""Membership steps against a real etcd: recording, fencing and precondition checks."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator
from dataclasses import replace
from typing import Any

import pytest

from controlplane.cluster.membership.planner import AddLearner, Remove
from controlplane.cluster.membership.reconciler import clear_stale_step, execute_step
from controlplane.store.client import EtcdClient
from controlplane.store.election import Leadership, LeadershipLost, campaign
from controlplane.store.errors import OutcomeUnknown
from controlplane.store.lease import Lease
from controlplane.store.membership import list_members, remove_member
from controlplane.store.membership_records import MembershipStep, begin_step, read_step
from tests.support.addresses import LoopbackNet
from tests.support.etcd import EtcdCluster
from tests.support.procs import Program, python_environment


@pytest.fixture
async def client(etcd: EtcdCluster) -> AsyncIterator[EtcdClient]:
    async with EtcdClient(etcd.endpoints, call_seconds=10.0) as client:
        yield client


async def lead(client: EtcdClient, ttl: int = 20) -> Leadership:
    lease = await Lease.grant(client, ttl)
    leadership = await campaign(client, lease, "h1")
    assert leadership is not None
    return leadership


# A leader that is suspended between its last check and the call itself.
SUSPENDED_LEADER = """
import asyncio, os, signal, sys
from controlplane.cluster.membership.planner import AddLearner
from controlplane.cluster.membership.reconciler import execute_step
from controlplane.store.client import EtcdClient
from controlplane.store.election import LeadershipLost, campaign
from controlplane.store.lease import Lease
from controlplane.store.membership import list_members

class Suspended(EtcdClient):
    async def write(self, rpc, request, seconds=None):
        if type(request).__name__ == "MemberAddRequest":
            print("decided", flush=True)
            os.kill(os.getpid(), signal.SIGSTOP)
        return await super().write(rpc, request, seconds)

async def main():
    endpoint, url = sys.argv[1:]
    async with Suspended([endpoint], call_seconds=2.0) as client:
        leadership = await campaign(client, await Lease.grant(client, 5), "former")
        try:
            seen = await list_members(client)
            print("outcome", await execute_step(client, leadership, AddLearner("h9", url), seen))
        except LeadershipLost as error:
            print("lost", error, flush=True)

asyncio.run(main())
"""


STALE_STEP = MembershipStep("left", "add", "h9", 0, "http://127.0.0.9:2380", (1,))


async def test_step_is_done_and_its_record_cleared(client: EtcdClient, loopback_net: LoopbackNet) -> None:
    leadership = await lead(client)
    url = f"http://{loopback_net.host(9)}:2380"
    outcome = await execute_step(client, leadership, AddLearner("h9", url), await list_members(client))
    try:
        assert outcome == "add of h9 done"
        assert await read_step(client) is None
        added = next(m for m in await list_members(client) if url in m.peer_urls)
        assert added.learner
    finally:
        for member in await list_members(client):
            if url in member.peer_urls:
                await remove_member(client, member.id)
        await leadership.lease.close()


class LostResponseClient(EtcdClient):
    """Loses the response to the transaction that deletes the step record."""

    async def txn(self, compare: Any, success: Any, failure: Any = (), **options: Any) -> Any:
        response = await super().txn(compare, success, failure, **options)
        if any(operation.HasField("request_delete_range") for operation in success):
            raise OutcomeUnknown("no response")
        return response


async def test_completed_step_is_reported_even_if_clearing_its_record_fails(
    etcd: EtcdCluster, loopback_net: LoopbackNet
) -> None:
    url = f"http://{loopback_net.host(9)}:2380"
    async with LostResponseClient(etcd.endpoints, call_seconds=10.0) as client:
        leadership = await lead(client)
        outcome = await execute_step(client, leadership, AddLearner("h9", url), await list_members(client))
        added = next(m for m in await list_members(client) if url in m.peer_urls)
        await remove_member(client, added.id)
        await leadership.lease.close()
    assert outcome == "add of h9 done; the next cycle clears its record (no response)"


async def test_changed_member_list_postpones_the_step(client: EtcdClient, loopback_net: LoopbackNet) -> None:
    leadership = await lead(client)
    members = [replace(member, id=member.id + 1) for member in await list_members(client)]
    outcome = await execute_step(
        client, leadership, AddLearner("h9", f"http://{loopback_net.host(9)}:2380"), members
    )
    assert "members changed" in outcome
    assert len(await list_members(client)) == 1
    assert await read_step(client) is None
    await leadership.lease.close()


async def test_recovered_member_is_not_removed(client: EtcdClient) -> None:
    leadership = await lead(client)
    members = await list_members(client)
    step = Remove(members[0].id, "etcd-1", "timeout", only_if_unresponsive=True)
    assert "the member is responsive again" in await execute_step(client, leadership, step, members)
    assert await list_members(client) == members
    await leadership.lease.close()


async def test_short_lease_postpones_the_step(client: EtcdClient, loopback_net: LoopbackNet) -> None:
    leadership = await lead(client, ttl=2)
    url = f"http://{loopback_net.host(9)}:2380"
    outcome = await execute_step(client, leadership, AddLearner("h9", url), await list_members(client))
    assert "lease is too short" in outcome
    assert len(await list_members(client)) == 1
    await leadership.lease.close()


async def test_former_leader_cannot_begin_a_step(client: EtcdClient, loopback_net: LoopbackNet) -> None:
    former = await lead(client)
    await former.lease.close()
    url = f"http://{loopback_net.host(9)}:2380"
    with pytest.raises(LeadershipLost):
        await execute_step(client, former, AddLearner("h9", url), await list_members(client))
    assert len(await list_members(client)) == 1


async def test_stale_step_blocks_until_cleared(client: EtcdClient, loopback_net: LoopbackNet) -> None:
    leadership = await lead(client)
    assert await begin_step(client, leadership, STALE_STEP)
    url = f"http://{loopback_net.host(8)}:2380"
    outcome = await execute_step(client, leadership, AddLearner("h8", url), await list_members(client))
    assert "another step is in progress" in outcome
    await clear_stale_step(client, leadership)
    assert await read_step(client) is None
    await leadership.lease.close()


async def test_suspended_leader_does_not_send_its_call_after_resuming(
    etcd: EtcdCluster, client: EtcdClient, loopback_net: LoopbackNet
) -> None:
    url = f"http://{loopback_net.host(9)}:2380"
    command = [sys.executable, "-c", SUSPENDED_LEADER, etcd.endpoints[0], url]
    with Program(command, env=python_environment()) as former:
        await asyncio.to_thread(former.wait_line, "decided", 30.0)
        assert await read_step(client) is not None, "the step is recorded"
        leadership = await next_leader(client)
        await clear_stale_step(client, leadership)
        former.resume()
        await asyncio.to_thread(former.wait_exit, 30.0)  # it notices the expired lease first
        try:
            assert any("add of h9 cancelled" in line for line in former.lines), former.tail()
            assert len(await list_members(client)) == 1, "the former leader added no member"
            assert await read_step(client) is None
        finally:
            for member in await list_members(client):
                if member.learner:
                    await remove_member(client, member.id)
            await leadership.lease.close()


async def next_leader(client: EtcdClient) -> Leadership:
    """Become leader once the previous lease has expired."""
    lease = await Lease.grant(client, 20)
    async with asyncio.timeout(30):
        while True:
            leadership = await campaign(client, lease, "next")
            if leadership is not None:
                return leadership
            await asyncio.sleep(0.1)


async def test_raft_leadership_is_transferred_before_removal(
    etcd_cluster: EtcdCluster, capfd: pytest.CaptureFixture[str]
) -> None:
    leaving = etcd_cluster.leader()
    async with EtcdClient(etcd_cluster.endpoints, call_seconds=5.0) as client:
        leadership = await lead(client, 60)
        members = await list_members(client)
        member = next(m for m in members if leaving.peer_url in m.peer_urls)
        step = Remove(member.id, leaving.name, "test", only_if_unresponsive=False)
        async with asyncio.timeout(60):  # etcd rejects membership changes for 5 s after a start
            while len(await list_members(client)) == 3:
                await clear_stale_step(client, leadership)  # left behind if the last call timed out
                await execute_step(client, leadership, step, members)
        await leadership.lease.close()
    logged = capfd.readouterr().out
    assert "raft leadership transferred" in logged.partition("membership step done")[0]
