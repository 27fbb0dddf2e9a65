"""The connectors' failure handling against a real gateway, without an engine."""

import math
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from akv_client import Status
from akv_client.connector.keys import part_key
from akv_client.connector.options import ConnectorOptions
from akv_client.connector.store import BlockStore

from controlplane.local import LocalCluster

SIZE = 4096
NO_DEADLINE = math.inf


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(settings={"lookup_timeout_ms": 5000}) as cluster:
        yield cluster


@pytest.fixture
def store(cluster: LocalCluster) -> Iterator[BlockStore]:
    store = BlockStore(ConnectorOptions(socket=str(cluster.gateway.socket), lookup_timeout=60, io_timeout=60))
    with store.client:
        cluster.wait_until(lambda: store.available, "the connection")
        yield store


def buffers(*sizes: int) -> list[memoryview]:
    return [memoryview(bytearray(size)) for size in sizes]


def test_absent_gateway_is_a_counted_miss(tmp_path: Path) -> None:
    store = BlockStore(ConnectorOptions(socket=str(tmp_path / "absent")))
    with store.client:
        shared = [store.client.allocate(SIZE).view]
        assert not store.store_parts([b"key"], {b"part": {0: shared[0]}}, NO_DEADLINE)
        assert store.load_chain([b"key"], shared, NO_DEADLINE) == 0
        assert store.match_prefix([b"key"], NO_DEADLINE) == 0
    assert store.stats.drain() == {"lookup_failures": [1, 1]}


def test_parts_are_stored_in_batches_and_only_once(
    store: BlockStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    hashes, (block,) = [b"h%d" % i for i in range(8)], buffers(SIZE)
    monkeypatch.setattr("akv_client.connector.store._BATCH_BYTES", 2 * SIZE)
    first = {b"full": dict.fromkeys([4, 0, 1], block), b"window": {4: block}, b"state": {}}
    second = {b"full": dict.fromkeys(range(7), block), b"window": dict.fromkeys([4, 6], block)}
    for parts in (first, second, second):
        assert store.store_parts(hashes, parts, NO_DEADLINE, trailing={b"window"})
    assert sum(store.stats.drain()["store_bytes"]) == 9 * SIZE
    for part, blocks in second.items():
        found = store.exists([part_key(digest, part) for digest in hashes], NO_DEADLINE)
        assert found == [position in blocks for position in range(8)]
    assert not store.store_parts(hashes, {b"full": {7: block}}, time.monotonic())


def test_load_stops_at_a_value_of_another_size(store: BlockStore) -> None:
    keys = [b"whole", b"short", b"later"]
    assert store.client.put(keys, buffers(SIZE, SIZE - 1, SIZE)) == [Status.OK] * 3
    assert store.load_chain(keys, buffers(SIZE, SIZE, SIZE), NO_DEADLINE) == 1


def test_buffer_is_busy_while_a_frozen_gateway_holds_it(cluster: LocalCluster, store: BlockStore) -> None:
    shared = [store.client.allocate(SIZE).view]
    assert store.client.put([b"key"], shared) == [Status.OK]
    cluster.gateway.dataplane.suspend()
    try:
        assert store.load_chain([b"key"], shared, time.monotonic() + 1) == 0
        assert store.is_busy(shared)
        cluster.wait_until(lambda: not store.available, "calls to stop waiting for the gateway")
    finally:
        cluster.gateway.dataplane.resume()
    cluster.wait_until(lambda: store.available and not store.is_busy(shared), "the buffer's release")
