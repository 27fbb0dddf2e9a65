"""Watches against a real etcd."""

import asyncio

from controlplane.etcd import kv
from controlplane.etcd.client import EtcdClient
from controlplane.etcd.membership import compact
from controlplane.etcd.watch import Watch
from tests.support.etcd import EtcdCluster
from tests.support.waiting import eventually


async def put(client: EtcdClient, key: bytes) -> int:
    return (await client.txn([], [kv.put(key, b"x")])).header.revision


def start_watch(client: EtcdClient, revision: int, changed: asyncio.Event | None = None) -> Watch:
    return Watch(client.pool.candidates()[0], [b"/a/", b"/b/"], revision, (changed or asyncio.Event()).set)


async def test_announces_writes_and_deletions_under_each_prefix(etcd: EtcdCluster) -> None:
    async with EtcdClient(etcd.endpoints, call_seconds=5.0) as client:
        changed = asyncio.Event()
        start = await put(client, b"/a/early")
        before_watch = await put(client, b"/a/1")
        await put(client, b"/other")
        watch = start_watch(client, start, changed)
        await eventually(changed.is_set, "the change before the watch is announced")
        assert watch.revision == before_watch
        written = await put(client, b"/b/1")
        await eventually(lambda: watch.revision == written, "the write is announced")
        deleted = (await client.txn([], [kv.delete(b"/a/1")])).header.revision
        await eventually(lambda: watch.revision == deleted, "the deletion is announced")
        assert watch.error is None
        await watch.close()


async def test_ends_if_its_history_was_compacted(etcd: EtcdCluster) -> None:
    async with EtcdClient(etcd.endpoints, call_seconds=5.0) as client:
        revisions = [await put(client, b"/a/1") for _ in range(3)]
        await compact(client, revisions[-1])
        watch = start_watch(client, revisions[0])
        await eventually(lambda: watch.error is not None, "the watch ends")
        assert "compacted" in str(watch.error)


async def test_ends_when_its_channel_is_replaced(etcd: EtcdCluster) -> None:
    async with EtcdClient(etcd.endpoints, call_seconds=5.0) as client:
        written = await put(client, b"/a/1")
        watch = start_watch(client, written - 1)
        await eventually(lambda: watch.revision == written, "the watch runs")
        await watch.endpoint.renew()
        await eventually(lambda: watch.error is not None, "the watch ends")


async def test_close_leaves_no_tasks(etcd: EtcdCluster) -> None:
    async with EtcdClient(etcd.endpoints, call_seconds=5.0) as client:
        before = asyncio.all_tasks()
        for _ in range(3):
            changed = asyncio.Event()
            watch = start_watch(client, await put(client, b"/a/1") - 1, changed)
            await eventually(changed.is_set, "the watch runs")
            await watch.close()
        # gRPC ends its own task of a cancelled call a moment later.
        await eventually(lambda: asyncio.all_tasks() == before, "no task is left")
