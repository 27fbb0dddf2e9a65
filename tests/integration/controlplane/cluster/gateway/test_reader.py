"""The cluster reader inside the test's own loop, against a real etcd and real GetMembers servers."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator
from uuid import uuid4

import pytest

from controlplane.base.addresses import HostPort
from controlplane.base.tasks import take_event
from controlplane.cluster.gateway import reader
from controlplane.cluster.gateway.members import MemberSource
from controlplane.cluster.gateway.reader import ClusterReader
from controlplane.etcd.snapshot import PREFIXES
from controlplane.model.cards import Health
from controlplane.model.debounce import PollLimits
from controlplane.model.view import Decision, GatewayView
from tests.support.addresses import LoopbackNet
from tests.support.cluster_records import ClusterRecords
from tests.support.etcd import EtcdCluster
from tests.support.grpc_peers import ClusterHost
from tests.support.waiting import eventually


class ReaderFixture:
    """A reader over two hosts of one cluster with one card."""

    def __init__(self, etcd: EtcdCluster, net: LoopbackNet, seconds: float = 15.0) -> None:
        self.records = ClusterRecords(etcd.members[0], str(uuid4()))
        self.records.create()
        self.records.join("L0P0")
        self.hosts = [ClusterHost(net.host(n), self.records.uuid, etcd.endpoints) for n in (1, 2)]
        self.view = GatewayView(PollLimits(), 128)
        self.wake = asyncio.Event()
        source = MemberSource([HostPort(host.address, host.port) for host in self.hosts], 15.0)
        self.reader = ClusterReader(source, self.view, seconds, self.wake)
        self.now = 0.0

    async def poll(self) -> Decision:
        self.now += 1.0
        return await self.reader.read(self.now, True)

    @property
    def routable(self) -> bool:
        return self.view.plan is not None and self.view.plan.cards[0].routable

    async def wait_for_watch(self) -> None:
        """Change a record and poll, until the watch announces a change."""
        self.wake.clear()
        async with asyncio.timeout(60):
            while not await take_event(self.wake, 0.2):
                await asyncio.to_thread(self.records.join, f"W{len(self.records.cards)}")
                await self.poll()

    async def close(self) -> None:
        await self.reader.close()
        for host in self.hosts:
            host.stop()


@pytest.fixture
async def fixture(etcd: EtcdCluster, loopback_net: LoopbackNet) -> AsyncIterator[ReaderFixture]:
    fixture = ReaderFixture(etcd, loopback_net)
    yield fixture
    await fixture.close()


def texts(decision: Decision) -> list[str]:
    return [event.text for event in decision.events]


async def test_host_that_changes_cluster_is_reported_once(fixture: ReaderFixture) -> None:
    assert (await fixture.poll()).stale is None
    fixture.hosts[0].uuid = str(uuid4())
    await fixture.reader.refresh_members()
    assert texts(await fixture.poll()) == ["Cluster stale", "Cluster answered again"]
    await fixture.reader.refresh_members()
    assert texts(await fixture.poll()) == []


async def test_known_members_are_kept_when_hosts_are_down(fixture: ReaderFixture) -> None:
    await fixture.poll()
    for host in fixture.hosts:
        host.stop()
    await fixture.reader.refresh_members()
    assert (await fixture.poll()).stale is None


async def test_record_changes_wake_the_reader(fixture: ReaderFixture) -> None:
    await fixture.poll()
    for number in range(3):
        fixture.wake.clear()
        await asyncio.to_thread(fixture.records.join, f"L1P{number}")
        async with asyncio.timeout(30):
            await fixture.wake.wait()


@pytest.mark.parametrize("other_writes", [False, True])
@pytest.mark.parametrize("fault", ["sick", "absent"])
async def test_confirmations_count_as_polls(fixture: ReaderFixture, fault: str, other_writes: bool) -> None:
    await fixture.poll()
    card = fixture.records.cards["L0P0"]
    if fault == "sick":
        fixture.records.health(card, Health.SICK)
    else:
        fixture.records.unlist(card)
    await eventually(fixture.wake.is_set, "the change is announced")
    routable = []
    for _ in range(3):
        await fixture.reader.read(fixture.now + 0.5, False)
        if other_writes:
            fixture.records.put(b"/akv/fleet/engines", b"{}")
        await fixture.poll()
        routable.append(fixture.routable)
    assert routable == [True, True, False]


async def test_silently_dead_watch_hides_nothing_and_is_replaced(
    fixture: ReaderFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reader, "PREFIXES", (b"/nothing/",))
    await fixture.poll()
    monkeypatch.setattr(reader, "PREFIXES", PREFIXES)
    fixture.records.health(fixture.records.cards["L0P0"], Health.SICK)
    for _ in range(3):
        assert (await fixture.poll()).stale is None
    assert not fixture.routable
    await fixture.wait_for_watch()


@pytest.mark.parametrize("fault", ["kill", "suspend"])
async def test_watch_leaves_a_failed_member(
    etcd_cluster: EtcdCluster, loopback_net: LoopbackNet, fault: str
) -> None:
    fixture = ReaderFixture(etcd_cluster, loopback_net, seconds=3.0)
    try:
        await fixture.wait_for_watch()
        getattr(etcd_cluster.members[0].running, fault)()
        fixture.records.member = await asyncio.to_thread(etcd_cluster.leader)
        await fixture.wait_for_watch()
    finally:
        await fixture.close()


async def test_member_refresh_leaks_no_descriptors(fixture: ReaderFixture) -> None:
    await fixture.poll()
    for _ in range(20):
        await fixture.reader.refresh_members()
    before = len(os.listdir("/proc/self/fd"))
    for _ in range(200):
        await fixture.reader.refresh_members()
    assert len(os.listdir("/proc/self/fd")) <= before + 5
    assert fixture.hosts[0].calls == 221


async def test_reconnecting_leaks_no_descriptors_or_tasks(fixture: ReaderFixture) -> None:
    await fixture.poll()
    await fixture.reader.close()
    before = len(os.listdir("/proc/self/fd"))
    tasks = len(asyncio.all_tasks())
    for _ in range(30):
        assert (await fixture.poll()).stale is None
        await fixture.reader.close()
    await asyncio.sleep(0)
    assert len(os.listdir("/proc/self/fd")) <= before + 5
    assert len(asyncio.all_tasks()) <= tasks + 1
