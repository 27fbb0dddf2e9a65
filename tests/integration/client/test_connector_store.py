"""The connectors' failure handling against a real gateway, without an engine."""

import math
import threading
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from akv_client import Status
from akv_client.connector.keys import part_key
from akv_client.connector.options import ConnectorOptions
from akv_client.connector.store import BlockStore
from akv_client.connector.tasks import Task
from akv_client.request import Request

from controlplane.local import LocalCluster

SIZE = 4096
NO_DEADLINE = math.inf
WAIT = 60


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(settings={"lookup_timeout_ms": 5000}) as cluster:
        yield cluster


@pytest.fixture
def store(cluster: LocalCluster) -> Iterator[BlockStore]:
    store = BlockStore(ConnectorOptions(socket=str(cluster.gateway.socket), lookup_timeout=60, io_timeout=60))
    with closing(store):
        cluster.wait_until(lambda: store.available, "the connection")
        yield store


def buffers(*sizes: int) -> list[memoryview]:
    return [memoryview(bytearray(size)) for size in sizes]


def test_absent_gateway_is_a_counted_miss(tmp_path: Path) -> None:
    store = BlockStore(ConnectorOptions(socket=str(tmp_path / "absent")))
    with store.client:
        shared = [store.client.allocate(SIZE).view]
        assert not store.run(store.store_parts([b"key"], {b"part": {0: shared[0]}}, NO_DEADLINE))
        assert store.run(store.load_chain([b"key"], shared, NO_DEADLINE)) == 0
        assert store.run(store.match_prefix([b"key"], NO_DEADLINE)) == 0
    assert store.stats.drain() == {"lookup_failures": [1, 1]}


def test_parts_are_stored_in_batches_and_only_once(
    store: BlockStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    hashes, (block,) = [b"h%d" % i for i in range(8)], buffers(SIZE)
    monkeypatch.setattr("akv_client.connector.store._BATCH_BYTES", 2 * SIZE)
    first = {b"full": dict.fromkeys([4, 0, 1], block), b"window": {4: block}, b"state": {}}
    second = {b"full": dict.fromkeys(range(7), block), b"window": dict.fromkeys([4, 6], block)}
    for parts in (first, second, second):
        assert store.run(store.store_parts(hashes, parts, NO_DEADLINE, trailing={b"window"}))
    assert sum(store.stats.drain()["store_bytes"]) == 9 * SIZE
    for part, blocks in second.items():
        found = store.run(store.exists([part_key(digest, part) for digest in hashes], NO_DEADLINE))
        assert found == [position in blocks for position in range(8)]
    assert not store.run(store.store_parts(hashes, {b"full": {7: block}}, time.monotonic()))


def test_load_stops_at_a_value_of_another_size(store: BlockStore) -> None:
    keys = [b"whole", b"short", b"later"]
    assert store.client.put(keys, buffers(SIZE, SIZE - 1, SIZE)) == [Status.OK] * 3
    assert store.run(store.load_chain(keys, buffers(SIZE, SIZE, SIZE), NO_DEADLINE)) == 1


@pytest.mark.parametrize("blocking", [True, False], ids=["blocking", "queued"])
def test_exception_in_the_client_is_a_miss(
    store: BlockStore, monkeypatch: pytest.MonkeyPatch, blocking: bool
) -> None:
    assert store.client.put([b"key"], buffers(SIZE)) == [Status.OK]
    result = Request.result

    def fail(request: Request[Any]) -> None:
        result(request)
        raise RuntimeError("a bug in the client")

    def run(task: Task[int]) -> int:
        return store.run(task) if blocking else store.create_queue().submit(task).result(WAIT)

    monkeypatch.setattr(Request, "result", fail)
    assert run(store.load_chain([b"key"], buffers(SIZE), NO_DEADLINE)) == 0
    assert run(store.match_prefix([b"key"], NO_DEADLINE)) == 0
    assert store.stats.drain()["lookup_failures"] == [1]


def test_buffer_is_busy_while_a_frozen_gateway_holds_it(cluster: LocalCluster, store: BlockStore) -> None:
    shared = [store.client.allocate(SIZE).view]
    assert store.client.put([b"key"], shared) == [Status.OK]
    cluster.gateway.dataplane.suspend()
    try:
        assert store.run(store.load_chain([b"key"], shared, time.monotonic() + 1)) == 0
        assert store.is_busy(shared)
        cluster.wait_until(lambda: not store.available, "calls to stop waiting for the gateway")
    finally:
        cluster.gateway.dataplane.resume()
    cluster.wait_until(lambda: store.available and not store.is_busy(shared), "the buffer's release")


def test_long_load_keeps_batches_in_flight_and_stops_at_a_gap(
    store: BlockStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("akv_client.connector.store._BATCH_BYTES", SIZE)
    keys = [b"long%d" % i for i in range(200)]
    values = [memoryview(bytes([i]) * SIZE) for i in range(100)]
    assert store.client.put(keys[:100], values) == [Status.OK] * 100
    sent, submit_get = [], store.client.submit_get

    def submit_and_count(batch: list[bytes], *args: Any, **kwargs: Any) -> Any:
        sent.extend(batch)
        return submit_get(batch, *args, **kwargs)

    monkeypatch.setattr(store.client, "submit_get", submit_and_count)
    targets = buffers(*[SIZE] * 200)
    assert store.create_queue().submit(store.load_chain(keys, targets, NO_DEADLINE)).result(WAIT) == 100
    assert targets[:100] == values
    assert sent == keys[: 100 + 16]  # The first miss, and those that were in flight behind it.


def test_queues_start_tasks_in_order_and_need_one_thread(store: BlockStore) -> None:
    events: list[tuple[str, int]] = []
    threads = set()

    async def task(number: int) -> None:
        events.append(("start", number))
        await store.exists([b"absent"], NO_DEADLINE)
        threads.add(threading.current_thread())
        events.append(("end", number))

    ordered = store.create_queue(1)
    futures = [ordered.submit(task(number)) for number in range(500)]
    ordered.flush()
    assert events == [(event, number) for number in range(500) for event in ("start", "end")]
    unordered = store.create_queue()
    futures += [unordered.submit(task(number)) for number in range(500)]
    assert [future.result(WAIT) for future in futures] == [None] * 1000
    assert len(threads - {threading.current_thread()}) == 1


def test_failed_task_does_not_block_its_queue(store: BlockStore) -> None:
    async def fail() -> None:
        await store.exists([b"absent"], NO_DEADLINE)
        raise LookupError

    queue = store.create_queue(1)
    failed, following = queue.submit(fail()), queue.submit(store.exists([b"absent"], NO_DEADLINE))
    assert isinstance(failed.exception(WAIT), LookupError)
    assert following.result(WAIT) == [False]


def test_close_ends_the_tasks_that_a_frozen_gateway_holds(cluster: LocalCluster, store: BlockStore) -> None:
    held, pending = [store.client.allocate(SIZE).view], [store.client.allocate(SIZE).view]
    assert store.client.put([b"key"], held) == [Status.OK]
    queue = store.create_queue(2)
    cluster.gateway.dataplane.suspend()
    try:
        running = queue.submit(store.load_chain([b"key"], pending, NO_DEADLINE))
        assert queue.submit(store.load_chain([b"key"], held, time.monotonic() + 1)).result(WAIT) == 0
        release = queue.submit(store.wait_until_released(held))
        queued = queue.submit(store.load_chain([b"key"], buffers(SIZE), NO_DEADLINE))
        store.close()
    finally:
        cluster.gateway.dataplane.resume()
    assert (running.result(0), release.result(0), queued.result(0)) == (0, False, 0)
