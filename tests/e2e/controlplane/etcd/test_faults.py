"""A member is killed or suspended under continuous reads, writes and a lease."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from dataclasses import dataclass, field

import pytest

from controlplane.etcd import kv
from controlplane.etcd.errors import StoreError, StoreUnavailable
from controlplane.etcd.lease import Lease
from tests.support.counting_client import CountingClient
from tests.support.etcd import EtcdCluster, EtcdMember
from tests.support.waiting import eventually

PREFIX = b"/w/"
# By the lost member's role: losing a follower must fail no call, but an election should outlast some.
CALL_SECONDS = {"follower": 6.0, "leader": 1.5}
SLACK_SECONDS = 5.0


@dataclass
class Load:
    """Background reads and writes, with their results."""

    client: CountingClient
    reads: int = 0
    failed: list[str] = field(default_factory=list)
    consecutive_successes: int = 0
    longest: float = 0.0
    attempts_of_failed: list[int] = field(default_factory=list)

    async def read(self) -> None:
        while True:
            started, attempts = self.client.clock(), self.client.counts.attempts
            try:
                await self.client.get(b"/w/0")
            except StoreUnavailable as error:
                self.failed.append(str(error))
                self.attempts_of_failed.append(self.client.counts.attempts - attempts)
                self.consecutive_successes = 0
            else:
                self.consecutive_successes += 1
            self.reads += 1
            self.longest = max(self.longest, self.client.clock() - started)
            await asyncio.sleep(0.02)

    async def write(self, endpoints: list[str]) -> None:
        """Create keys continuously."""
        async with CountingClient(endpoints) as own:
            number = 0
            while True:
                with contextlib.suppress(StoreError):
                    await own.txn([], [kv.put(PREFIX + str(number).encode(), b"x")])
                number += 1
                await asyncio.sleep(0.02)

    async def until(self, reads: int, what: str) -> None:
        await eventually(lambda: self.consecutive_successes >= reads, what)


@contextlib.asynccontextmanager
async def running(*tasks: asyncio.Task[None]) -> AsyncIterator[None]:
    """Cancel the tasks on exit and fail if any of them raised."""
    try:
        yield
    finally:
        for task in tasks:
            task.cancel()
        for result in await asyncio.gather(*tasks, return_exceptions=True):
            assert isinstance(result, asyncio.CancelledError), result


def inject_fault(member: EtcdMember, fault: str) -> None:
    if fault == "kill":
        member.running.kill()
    else:
        member.running.suspend()


def clear_fault(cluster: EtcdCluster, member: EtcdMember, fault: str) -> None:
    if fault == "kill":
        cluster.restart(member)
    else:
        member.running.resume()


@pytest.mark.parametrize("role", ["follower", "leader"])
@pytest.mark.parametrize("fault", ["kill", "suspend"])
async def test_one_member_lost(etcd_cluster: EtcdCluster, role: str, fault: str) -> None:
    victim = etcd_cluster.leader() if role == "leader" else etcd_cluster.follower()
    others = [member.endpoint for member in etcd_cluster.members if member is not victim]
    endpoints = [victim.endpoint, *others]  # the victim is the preferred endpoint: the worst case
    async with CountingClient(endpoints, call_seconds=CALL_SECONDS[role]) as client:
        load = Load(client)
        lease = await Lease.grant(client, 12, seconds=5.0)
        await client.txn([], [kv.put(b"/held", b"x", lease.id)], seconds=5.0)
        tasks = [asyncio.create_task(load.read()), asyncio.create_task(load.write(endpoints))]
        async with running(*tasks):
            await load.until(10, "reads succeed at first")
            inject_fault(victim, fault)
            load.consecutive_successes = 0
            await load.until(20, "reads succeed again while the member is down")
            await asyncio.to_thread(clear_fault, etcd_cluster, victim, fault)
            await load.until(20, "reads succeed after the member is back")
        assert not lease.lost
        assert await client.get(b"/held") is not None, "the lease was kept alive"
        await lease.close()
        check_deadlines(load, role)


def check_deadlines(load: Load, role: str) -> None:
    """Check that calls failed over and respected their deadline."""
    assert load.longest < load.client.call_seconds + SLACK_SECONDS
    assert all(f"in {CALL_SECONDS[role]:g} s" in text for text in load.failed), load.failed
    if role == "follower":
        assert load.failed == [], "one attempt fits into the deadline beside the one that was lost"
    assert all(count >= 2 for count in load.attempts_of_failed), "a lost member costs 40 % of a call"


async def test_all_members_suspended_and_back(etcd_cluster: EtcdCluster) -> None:
    async with CountingClient(etcd_cluster.endpoints) as client:
        load = Load(client)
        async with running(asyncio.create_task(load.read())):
            await load.until(5, "reads succeed at first")
            for member in etcd_cluster.members:
                member.running.suspend()
            await eventually(lambda: len(load.failed) >= 4, "reads fail, and go on failing")
            for member in etcd_cluster.members:
                member.running.resume()
            await load.until(20, "reads succeed again")
        assert load.longest < client.call_seconds + SLACK_SECONDS
