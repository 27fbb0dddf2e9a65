"""Values that span many fragments, with default size limits."""

import os
import zlib
from collections.abc import Iterator

import numpy as np
import pytest
from akv_client import Status

from akv.cli.local import LocalCluster
from tests.support.blocks import MIB, count_hits, random_keys, store_blocks

TIMEOUT = 120


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    settings = {"io_timeout_ms": 60_000}
    with LocalCluster(cards=1, capacity=512 * MIB, gateways=2, settings=settings) as running:
        yield running


@pytest.mark.parametrize("size", [33_554_460, 256 * MIB])
@pytest.mark.parametrize("path", ["direct", "staged", "inline", "tcp"])
def test_round_trip(cluster: LocalCluster, path: str, size: int) -> None:
    options = {"arena_bytes": 16 * MIB} if path == "inline" else {}
    with cluster.gateway.connect(
        "large", tcp=path == "tcp", timeout=TIMEOUT, strict=True, **options
    ) as client:
        buffer = client.allocate(size).view if path == "direct" else memoryview(bytearray(size))
        words = np.frombuffer(buffer, np.uint32)
        words[:] = np.arange(len(words), dtype=np.uint32)
        keys, checksum = random_keys(1), zlib.crc32(buffer)
        assert client.put(keys, [buffer]) == [Status.OK]
        # Also overwrite the arena, so that the GET cannot pass on bytes left there by the PUT.
        words[:] = 0
        store_blocks(client, 1, MIB)
        assert client.get(keys, [buffer]) == [(Status.OK, size)]
        assert zlib.crc32(buffer) == checksum
        assert client.counters[path.replace("tcp", "inline") + "_values"] >= 2
        assert client.delete(keys) == [True]


def test_concurrent_writers_leave_one_readable_value(cluster: LocalCluster) -> None:
    original = os.urandom(32 * MIB)
    variant, buffer = bytearray(original), bytearray(len(original))
    variant[:: MIB // 16] = os.urandom(32 * 16)
    first, second = (gateway.connect(timeout=TIMEOUT) for gateway in cluster.gateways)
    with first, second:
        for key in random_keys(40):
            requests = [first.submit_put([key], [original]), second.submit_put([key], [variant])]
            assert [request.result() for request in requests] == [[Status.OK]] * 2
            assert first.get([key], [buffer]) == [(Status.OK, len(original))]
            is_one_writers_value = buffer in (original, variant)
            assert is_one_writers_value


@pytest.mark.parametrize("size", [5000, 32 * MIB])
def test_value_that_fails_verification_stops_existing(cluster: LocalCluster, size: int) -> None:
    writer, reader = (gateway.connect(timeout=TIMEOUT) for gateway in cluster.gateways)
    with writer, reader:
        block = store_blocks(writer, 1, size)
        cluster.cards[0].control("fault retrieve corrupt")
        hits = count_hits(reader, block)
        cluster.cards[0].control("fault clear")
        assert hits == 0
        assert reader.exists(list(block)) == writer.exists(list(block)) == [False]
