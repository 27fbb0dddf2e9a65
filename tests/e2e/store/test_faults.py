"""A member is killed or suspended under continuous reads, writes, a watch and a lease."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from dataclasses import dataclass, field

import pytest

from controlplane.store import kv
from controlplane.store.client import EtcdClient
from controlplane.store.errors import StoreError, StoreUnavailable
from controlplane.store.lease import Lease
from controlplane.store.watch import Change, Changes, Watch
from tests.support.etcd import EtcdCluster, EtcdMember
from tests.support.waiting import eventually

PREFIX = b"/w/"
# By the lost member's role: losing a follower must fail no call, but an election should outlast some.
CALL_SECONDS = {"follower": 4.0, "leader": 1.5}
SLACK_SECONDS = 5.0


@dataclass
class Load:
    """Background reads, writes and a watch, with their results."""

    client: EtcdClient
    reads: int = 0
    failed: list[str] = field(default_factory=list)
    consecutive_successes: int = 0
    longest: float = 0.0
    attempts_of_failed: list[int] = field(default_factory=list)
    seen: list[Change] = field(default_factory=list)
    watch: Watch | None = None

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
        """Create keys continuously. Unacknowledged writes are checked at the end."""
        async with EtcdClient(endpoints) as own:
            number = 0
            while True:
                with contextlib.suppress(StoreError):
                    await own.txn([], [kv.put(PREFIX + str(number).encode(), b"x")])
                number += 1
                await asyncio.sleep(0.02)

    async def follow(self, start: int) -> None:
        async with Watch(self.client, [PREFIX], start) as self.watch:
            async for item in self.watch:
                assert isinstance(item, Changes), item
                self.seen.extend(item.changes)

    async def until(self, reads: int, what: str) -> None:
        await eventually(lambda: self.consecutive_successes >= reads, what)

    def watches_without(self, endpoint: str) -> bool:
        return self.watch is not None and self.watch.endpoint not in {None, endpoint}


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


async def history(client: EtcdClient) -> list[tuple[bytes, int]]:
    answer = await client.range(PREFIX, kv.prefix_end(PREFIX), seconds=5.0)
    return sorted(((pair.key, pair.mod_revision) for pair in answer.kvs), key=lambda item: item[1])


async def wait_for_watch(load: Load, client: EtcdClient) -> None:
    """Wait until the watch matches the store.

    Both are polled, because a resumed member may still apply a write that timed out.
    """
    deadline = client.clock() + 30.0
    while True:
        written = await history(client)
        seen = [(change.key, change.revision) for change in load.seen]
        if seen == written or client.clock() > deadline:
            assert seen == written
            return
        await asyncio.sleep(0.05)


@pytest.mark.parametrize("role", ["follower", "leader"])
@pytest.mark.parametrize("fault", ["kill", "suspend"])
async def test_one_member_lost(etcd_cluster: EtcdCluster, role: str, fault: str) -> None:
    victim = etcd_cluster.leader() if role == "leader" else etcd_cluster.follower()
    others = [member.endpoint for member in etcd_cluster.members if member is not victim]
    endpoints = [victim.endpoint, *others]  # the victim is the preferred endpoint: the worst case
    async with EtcdClient(endpoints, call_seconds=CALL_SECONDS[role]) as client:
        load = Load(client)
        lease = await Lease.grant(client, 6, seconds=5.0)
        await client.txn([], [kv.put(b"/held", b"x", lease.id)], seconds=5.0)
        start = (await client.txn([], [kv.put(b"/w/start", b"x")], seconds=5.0)).header.revision
        tasks = [
            asyncio.create_task(load.read()),
            asyncio.create_task(load.write(endpoints)),
            asyncio.create_task(load.follow(start)),
        ]
        async with running(*tasks):
            await load.until(10, "reads succeed at first")
            inject_fault(victim, fault)
            load.consecutive_successes = 0
            await load.until(20, "reads succeed again while the member is down")
            await eventually(lambda: load.watches_without(victim.endpoint), "the watch moved on")
            await asyncio.to_thread(clear_fault, etcd_cluster, victim, fault)
            await load.until(20, "reads succeed after the member is back")
            tasks[1].cancel()
            await asyncio.gather(tasks[1], return_exceptions=True)
            await wait_for_watch(load, client)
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
    async with EtcdClient(etcd_cluster.endpoints) as client:
        load = Load(client)
        start = (await client.txn([], [kv.put(b"/w/start", b"x")], seconds=5.0)).header.revision
        tasks = [asyncio.create_task(load.read()), asyncio.create_task(load.follow(start))]
        async with running(*tasks):
            await load.until(5, "reads succeed at first")
            for member in etcd_cluster.members:
                member.running.suspend()
            await eventually(lambda: len(load.failed) >= 4, "reads fail, and go on failing")
            for member in etcd_cluster.members:
                member.running.resume()
            await load.until(20, "reads succeed again")
            at = (await client.txn([], [kv.put(b"/w/end", b"x")], seconds=5.0)).header.revision
            last = Change(b"/w/end", b"x", at)
            await eventually(lambda: load.seen[-1:] == [last], "the watch resumes")
        assert [change.key for change in load.seen] == [b"/w/start", b"/w/end"]
        assert load.longest < client.call_seconds + SLACK_SECONDS
