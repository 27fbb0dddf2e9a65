"""The connectors' failure handling against a real gateway, without an engine."""

import math
import threading
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from akv_client import Status
from akv_client.connector_options import ConnectorOptions
from akv_client.identity.keys import part_key
from akv_client.request import Request
from akv_client.transfer.block_store import BlockStore
from akv_client.transfer.parts import Part
from akv_client.transfer.tasks import completion

from akv.cli.local import LocalCluster

SIZE = 4096
NO_DEADLINE = math.inf
WAIT = 60


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(settings={"lookup_timeout_ms": 5000, "memory_tier_size": 0}) as cluster:
        yield cluster


@pytest.fixture
def store(cluster: LocalCluster) -> Iterator[BlockStore]:
    store = BlockStore(ConnectorOptions(socket=str(cluster.gateway.socket), lookup_timeout=60, io_timeout=60))
    with closing(store):
        cluster.wait_until(lambda: store.available, "the connection")
        yield store


@pytest.fixture
def default_store(cluster: LocalCluster) -> Iterator[BlockStore]:
    with closing(BlockStore(ConnectorOptions(socket=str(cluster.gateway.socket)))) as store:
        cluster.wait_until(lambda: store.available, "the connection")
        yield store


def load(store: BlockStore, keys: list[bytes], targets: list[memoryview]) -> Future[int]:
    return store.submit(store.load_chain(0, keys, targets, tokens=16 * len(keys)))


def buffers(*sizes: int) -> list[memoryview]:
    return [memoryview(bytearray(size)) for size in sizes]


def test_absent_gateway_is_a_counted_miss(tmp_path: Path) -> None:
    store = BlockStore(ConnectorOptions(socket=str(tmp_path / "absent")))
    with closing(store):
        shared = [store.client.allocate(SIZE).view]
        assert not store.run(store.store_parts([b"key"], {b"part": Part({0: shared[0]})})).complete
        assert load(store, [b"key"], shared).result(WAIT) == 0
        assert store.run(store.match_prefix([b"key"], NO_DEADLINE)).value == 0
    assert store.stats.drain()["lookup_failures"] == [1]


def test_parts_are_stored_in_batches_and_only_once(
    store: BlockStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    hashes, (block,) = [b"h%d" % i for i in range(8)], buffers(SIZE)
    monkeypatch.setattr("akv_client.transfer.card_queue._MAX_BATCH_BYTES", 2 * SIZE)
    first = {
        b"full": Part(dict.fromkeys([2, 0, 1], block)),
        b"window": Part({2: block}, trailing=True),
        b"state": Part(trailing=True),
    }
    second = {
        b"full": Part(dict.fromkeys(range(7), block)),
        b"window": Part(dict.fromkeys([2, 6], block), trailing=True),
    }
    for parts in (first, second, second):
        assert store.run(store.store_parts(hashes, parts)).complete
    assert sum(store.stats.drain()["store_bytes"]) == 9 * SIZE
    for name, part in second.items():
        found = store.run(store.exists([part_key(digest, name) for digest in hashes], NO_DEADLINE))
        assert found.value == [position in part.blocks for position in range(8)]


def test_load_stops_at_a_value_of_another_size(store: BlockStore) -> None:
    keys = [b"whole", b"short", b"later"]
    assert store.client.put(keys, buffers(SIZE, SIZE - 1, SIZE)) == [Status.OK] * 3
    assert load(store, keys, buffers(SIZE, SIZE, SIZE)).result(WAIT) == 1


def test_exception_in_the_client_is_a_miss(store: BlockStore, monkeypatch: pytest.MonkeyPatch) -> None:
    assert store.client.put([b"key"], buffers(SIZE)) == [Status.OK]
    result = Request.result

    def fail(request: Request[Any]) -> None:
        result(request)
        raise RuntimeError("a bug in the client")

    monkeypatch.setattr(Request, "result", fail)
    assert load(store, [b"key"], buffers(SIZE)).result(WAIT) == 0
    assert store.run(store.match_prefix([b"key"], NO_DEADLINE)).value == 0
    assert store.stats.drain()["lookup_failures"] == [1]


def test_buffer_is_busy_while_a_frozen_gateway_holds_it(
    cluster: LocalCluster, default_store: BlockStore
) -> None:
    store = default_store
    shared = [store.client.allocate(SIZE).view]
    assert store.client.put([b"key"], shared, timeout=WAIT) == [Status.OK]
    cluster.gateway.dataplane.suspend()
    try:
        assert load(store, [b"key"], shared).result(WAIT) == 0
        assert store.is_busy(shared)
        cluster.wait_until(lambda: not store.available, "calls to stop waiting for the gateway")
    finally:
        cluster.gateway.dataplane.resume()
    cluster.wait_until(lambda: store.available and not store.is_busy(shared), "the buffer's release")


def test_long_load_keeps_batches_in_flight_and_stops_at_a_gap(
    store: BlockStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("akv_client.transfer.card_queue._MAX_BATCH_BYTES", SIZE)
    keys = [b"long%d" % i for i in range(200)]
    values = [memoryview(bytes([i]) * SIZE) for i in range(100)]
    assert store.client.put(keys[:100], values) == [Status.OK] * 100
    sent, submit_get = [], store.client.submit_get

    def submit_and_count(batch: list[bytes], *args: Any, **kwargs: Any) -> Any:
        sent.extend(batch)
        return submit_get(batch, *args, **kwargs)

    monkeypatch.setattr(store.client, "submit_get", submit_and_count)
    targets = buffers(*[SIZE] * 200)
    assert load(store, keys, targets).result(WAIT) == 100
    assert targets[:100] == values
    assert sent == keys[: len(sent)]
    assert 100 < len(sent) <= 100 + 16  # The first miss, and those that were in flight behind it.


def test_tasks_start_in_order_and_need_one_thread(store: BlockStore) -> None:
    started = []

    async def task(number: int) -> threading.Thread:
        started.append(number)
        await store.exists([b"absent"], NO_DEADLINE)
        return threading.current_thread()

    futures = [store.submit(task(number)) for number in range(500)]
    assert len({future.result(WAIT) for future in futures}) == 1
    assert started == list(range(500))


def test_future_of_another_thread_wakes_its_task_on_the_tasks_thread(store: BlockStore) -> None:
    async def task(executor: ThreadPoolExecutor) -> set[threading.Thread]:
        threads = {threading.current_thread()}
        for number in range(100):  # No request is in flight, so nothing else would wake the thread.
            assert await completion(executor.submit(abs, -number)) == number
            threads.add(threading.current_thread())
        return threads

    with ThreadPoolExecutor(4) as executor:
        futures = [store.submit(task(executor)) for _ in range(8)]
        assert len(set().union(*(future.result(WAIT) for future in futures))) == 1


def test_task_that_awaits_another_thread_ends_after_close(store: BlockStore) -> None:
    copied: Future[None] = Future()

    async def task() -> list[bool]:
        await completion(copied)
        return (await store.exists([b"key"], NO_DEADLINE)).value

    future = store.submit(task())
    store.close()
    assert not future.done()
    copied.set_result(None)
    assert future.result(0) == [False]


def test_failed_task_does_not_stop_the_others(store: BlockStore) -> None:
    async def fail() -> None:
        await store.exists([b"absent"], NO_DEADLINE)
        raise LookupError

    assert isinstance(store.submit(fail()).exception(WAIT), LookupError)
    assert store.run(store.exists([b"absent"], NO_DEADLINE)).value == [False]


def test_close_ends_the_tasks_that_a_frozen_gateway_holds(cluster: LocalCluster, store: BlockStore) -> None:
    held = [store.client.allocate(SIZE).view]
    assert store.client.put([b"key"], held) == [Status.OK]
    cluster.gateway.dataplane.suspend()
    try:
        loads = [load(store, [b"key"], buffers(SIZE)) for _ in range(20)]
        stores = [
            store.submit(store.store_parts([b"new"], {b"kv": Part({0: block})})) for block in buffers(1, 1)
        ]
        assert store.client.get([b"key"], held, timeout=1)[0].status != Status.OK
        release = store.submit(store.wait_until_released(held))
        store.close()
    finally:
        cluster.gateway.dataplane.resume()
    assert not release.result(0)
    assert not any(future.result(0) for future in loads)
    assert not any(future.result(0).complete for future in stores)
    assert load(store, [b"key"], buffers(SIZE)).result(0) == 0
