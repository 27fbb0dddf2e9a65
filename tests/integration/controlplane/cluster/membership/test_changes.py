"""Membership changes against a real etcd."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator
from contextlib import suppress

import pytest

from controlplane.cluster.decision.reconcile import CHANGE_LEASE_SECONDS
from controlplane.cluster.membership.changes import apply_change
from controlplane.cluster.membership.planner import AddLearner, Remove
from controlplane.etcd.client import EtcdClient
from controlplane.etcd.election import Leadership, LeadershipLost, campaign
from controlplane.etcd.errors import StoreError
from controlplane.etcd.lease import Lease
from controlplane.etcd.membership import list_members
from controlplane.etcd.membership_records import read_joins
from tests.support.addresses import LoopbackNet
from tests.support.etcd import EtcdCluster
from tests.support.procs import START, Program, mark_logs, python_environment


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
from controlplane.cluster.membership.changes import apply_change
from controlplane.etcd.client import EtcdClient
from controlplane.etcd.election import LeadershipLost, campaign
from controlplane.etcd.lease import Lease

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
            await apply_change(client, leadership, AddLearner("h9", url), None, 3.0)
        except LeadershipLost as error:
            print("lost", error, flush=True)

asyncio.run(main())
"""


async def test_learner_is_added_and_then_withdrawn(client: EtcdClient, loopback_net: LoopbackNet) -> None:
    leadership, url = await lead(client), f"http://{loopback_net.host(9)}:2380"
    await apply_change(client, leadership, AddLearner("h9", url), None, CHANGE_LEASE_SECONDS)
    added = next(member for member in await list_members(client) if url in member.peer_urls)
    removal = Remove(added.id, "h9", url, "it never started", withdraws_join=True)
    await apply_change(client, leadership, removal, None, CHANGE_LEASE_SECONDS)
    await leadership.lease.close()
    assert added.learner
    assert len(await list_members(client)) == 1
    assert [(join.host, join.refused) for join in await read_joins(client)] == [("h9", "it never started")]


@pytest.mark.parametrize("resigned", [False, True], ids=["short lease", "former leader"])
async def test_change_needs_a_lease_that_outlasts_it(
    client: EtcdClient, loopback_net: LoopbackNet, *, resigned: bool
) -> None:
    leadership = await lead(client, ttl=20 if resigned else 2)
    if resigned:
        await leadership.lease.close()
    change = AddLearner("h9", f"http://{loopback_net.host(9)}:2380")
    with pytest.raises(LeadershipLost):
        await apply_change(client, leadership, change, None, CHANGE_LEASE_SECONDS)
    assert len(await list_members(client)) == 1
    await leadership.lease.close()


async def test_suspended_leader_does_not_send_its_call_after_resuming(
    etcd: EtcdCluster, client: EtcdClient, loopback_net: LoopbackNet
) -> None:
    url = f"http://{loopback_net.host(9)}:2380"
    command = [sys.executable, "-c", SUSPENDED_LEADER, etcd.endpoints[0], url]
    with Program(command, env=python_environment()) as former:
        await asyncio.to_thread(former.wait_line, "decided", 30.0, after=START)
        leadership = await next_leader(client)
        mark = mark_logs()
        former.resume()
        await asyncio.to_thread(former.wait_line, "lost the leader's lease is too short", 30.0, after=mark)
        await leadership.lease.close()
    assert len(await list_members(client)) == 1, "the former leader added no member"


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
        successor = next(m for m in members if m is not member)
        change = Remove(member.id, leaving.name, leaving.peer_url, "test")
        async with asyncio.timeout(60):  # etcd rejects membership changes for 5 s after a start
            while len(await list_members(client)) == 3:
                with suppress(StoreError):
                    await apply_change(client, leadership, change, (member, successor), CHANGE_LEASE_SECONDS)
        await leadership.lease.close()
    assert "raft leadership transferred" in capfd.readouterr().out
