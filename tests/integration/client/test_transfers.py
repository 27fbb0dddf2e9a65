"""Every call on every transfer path, against a healthy dataplane."""

import logging
import mmap
import os
import select
import struct
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
from akv_client import Client, Completion, GetResult, Request, Status
from akv_client._protocol import wire

from tests.support.blocks import (
    KIB,
    MIB,
    MISS,
    assert_round_trip,
    count_hits,
    random_keys,
    region_buffers,
    store_blocks,
)
from tests.support.dataplane import Dataplane
from tests.support.gateway_proxy import GatewayProxy
from tests.support.procs import DEFAULT_TIMEOUT


def values_by_path(client: Client) -> dict[str, int]:
    return {
        path: count for path in ("direct", "staged", "inline") if (count := client.counters[f"{path}_values"])
    }


def make_buffers(client: Client, path: str, count: int, size: int) -> list[memoryview]:
    if path == "direct":
        return region_buffers(client, count, size)
    return [memoryview(bytearray(size)) for _ in range(count)]


@pytest.mark.parametrize("path", ["direct", "staged", "inline", "tcp"])
class TestEveryPath:
    @pytest.fixture
    def client(self, dataplane: Dataplane, path: str) -> Iterator[Client]:
        with dataplane.client(tcp=path == "tcp", arena_bytes=4 * MIB if path == "staged" else 0) as connected:
            yield connected

    # The last three exceed the arena or the session's entry limit.
    @pytest.mark.parametrize(
        ("count", "size"), [(4, 1), (4, 65_537), (3, 3 * MIB), (32, 640 * KIB), (66_000, 3)]
    )
    def test_round_trip(self, client: Client, path: str, count: int, size: int) -> None:
        keys = random_keys(count)
        sources, targets = (make_buffers(client, path, count, size) for _ in range(2))
        for source in sources:
            source[:] = os.urandom(size)
        assert client.put(keys, sources) == [Status.OK] * count
        assert client.match_prefix([*keys, "absent"]) == count
        assert client.get(keys, targets) == [GetResult(Status.OK, size)] * count
        assert b"".join(targets) == b"".join(sources)
        assert values_by_path(client) == {path.replace("tcp", "inline"): 2 * count}
        assert all(client.delete(keys))
        assert not any(client.exists(keys))

    def test_mixed_results_match_the_gateway_counters(self, client: Client, path: str) -> None:
        short, oversized, long, exact = keys = random_keys(4)
        before = client.stats()
        [huge] = make_buffers(client, path, 1, 8 * MIB + 1)
        assert client.put(keys, [b"ab", huge, bytes(200), b"wxyz"]) == [
            Status.OK,
            Status.TOO_LARGE,
            Status.OK,
            Status.OK,
        ]
        buffers = make_buffers(client, path, 4, 4)
        assert client.get([short, oversized, long, exact, exact], [*buffers, huge]) == [
            (Status.OK, 2),
            MISS,
            (Status.TOO_SMALL, 200),
            (Status.OK, 4),
            (Status.OK, 4),
        ]
        assert b"".join([buffers[0][:2], buffers[3], huge[:4]]) == b"abwxyzwxyz"
        after = client.stats()
        expected = {
            "puts": 4,
            "stored": 3,
            "puts_too_large": 1,
            "gets": 5,
            "hits": 3,
            "misses": 1,
            "bytes_read": 10,
        }
        assert {name: after[name] - before[name] for name in expected} == expected

    def test_value_as_a_list_of_buffers(self, client: Client, path: str) -> None:
        layers = [np.full((2, 8), layer, np.float16) for layer in range(3)]
        assert client.put([f"layers-{path}"], [layers]) == [Status.OK]
        parts = make_buffers(client, path, 4, 40)[::-1]
        assert client.get([f"layers-{path}"], [parts]) == [(Status.OK, 96)]
        assert b"".join(parts) == np.stack(layers).tobytes() + bytes(64)


def test_paths_mix_in_one_call_and_each_fallback_is_logged_once(
    dataplane: Dataplane, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "akv_client")
    with dataplane.client(arena_bytes=2 * MIB) as client:
        first, second = region_buffers(client, 2, 100)
        values = [
            b"a",
            first,
            os.urandom(3 * MIB),
            b"b",
            np.frombuffer(second, np.uint8),
            os.urandom(3 * MIB),
        ]
        keys = random_keys(6)
        assert client.put(keys, values) == [Status.OK] * 6
        assert values_by_path(client) == {"direct": 2, "staged": 2, "inline": 2}
        assert count_hits(client, dict(zip(keys, map(bytes, values), strict=True))) == 6
    assert caplog.text.count("staged_values") == caplog.text.count("inline_values") == 1


def test_reduced_arena_is_counted(dataplane: Dataplane) -> None:
    with dataplane.client(arena_bytes=1 << 40) as client:
        assert_round_trip(client)
        assert client.counters["arenas_reduced"] == 1
    dataplane.wait_counter("arena_bytes", 0)


def test_lookups_are_exact_across_frames(client: Client) -> None:
    keys = random_keys(9000)
    present = [index < 4999 or index % 3 == 0 for index in range(len(keys))]
    stored = [key for key, wanted in zip(keys, present, strict=True) if wanted]
    client.put(stored, [b"x"] * len(stored))
    assert client.exists(keys) == present
    assert client.match_prefix(keys) == 4999
    assert client.match_prefix(keys[4999:]) == client.match_prefix([]) == 0


def test_split_put_extends_the_prefix(dataplane: Dataplane, proxy: GatewayProxy) -> None:
    keys = random_keys(5)
    with dataplane.client(socket=proxy.path) as client:
        client.put(keys[2:], [bytes(MIB)] * 3, prefix=keys[:2])
        prefixes = [frame[wire.HEADER.size + wire.ENTRY_BYTES :] for frame in proxy.frames(wire.PUT)]
        assert prefixes == [b"".join(keys[:count]) for count in (2, 3, 4)]
        assert client.put(["last"], [b"x"], prefix=random_keys(wire.MAX_PREFIX_KEYS + 1)) == [Status.OK]


def staged_offsets(proxy: GatewayProxy) -> list[int]:
    """Return the offsets of all GET buffers, each of which must be in the arena and have headroom."""
    offsets = []
    for frame in proxy.frames(wire.GET):
        for offset, region, flags in struct.iter_unpack("<32xQ4xHH", frame[wire.HEADER.size :]):
            assert (region, flags) == (0, 1)
            offsets.append(offset)
    return offsets


def test_large_staged_gets_are_aligned_for_local_reads(dataplane: Dataplane, proxy: GatewayProxy) -> None:
    sizes = [100, 256 * KIB, 256 * KIB, 256 * KIB + 1, 100, MIB + 7] * 3
    keys, values = random_keys(len(sizes)), [os.urandom(size) for size in sizes]
    buffers = [bytearray(size) for size in sizes]
    with dataplane.client(socket=proxy.path) as client:
        client.put(keys, values)
        client.get(keys, buffers)
    assert buffers == values
    assert {at % 4096 for at, size in zip(staged_offsets(proxy), sizes, strict=True) if size > 100} == {0}


def test_get_without_room_for_alignment_is_still_staged(dataplane: Dataplane, proxy: GatewayProxy) -> None:
    [key], value, buffer = random_keys(1), os.urandom(2 * MIB - 64), bytearray(2 * MIB - 64)
    with dataplane.client(socket=proxy.path, arena_bytes=2 * MIB) as client:
        client.put([key], [value])
        client.get([key], [buffer])
    assert (buffer == value, staged_offsets(proxy)) == (True, [64])


@pytest.mark.parametrize("pass_fd", [False, True])
def test_register_an_unaligned_slice_of_an_unlinked_file(dataplane: Dataplane, pass_fd: bool) -> None:
    with tempfile.TemporaryFile(dir="/dev/shm") as file:
        file.truncate(MIB)
        # Closing the mapping fails if the closed client still has a view of it.
        with (
            mmap.mmap(file.fileno(), 0, offset=64 * KIB) as mapping,
            memoryview(mapping) as view,
            dataplane.client() as client,
        ):
            [(key, payload)] = store_blocks(client, 1).items()
            region = client.register(view[5001:20_000], file.fileno() if pass_fd else None)
            inside, straddling = slice(5001, 10_001), slice(15_001, 20_001)
            assert client.get([key, key], [view[inside], view[straddling]]) == [(Status.OK, 5000)] * 2
            assert mapping[inside] == mapping[straddling] == bytes(region.view[:5000]) == payload
            assert values_by_path(client) == {"direct": 1, "staged": 2}
            del region
    dataplane.wait_counter("region_bytes", 0)


def test_refused_region_is_staged(client: Client) -> None:
    limit = 64
    regions = [client.allocate(100) for _ in range(limit + 1)]
    assert set(client.put(random_keys(limit + 1), [region.view for region in regions])) == {Status.OK}
    assert values_by_path(client) == {"direct": limit, "staged": 1}
    assert client.counters["regions_refused"] == 1


def test_region_over_tcp_is_sent_inline(dataplane: Dataplane) -> None:
    with dataplane.client(tcp=True) as client:
        assert client.put(["k"], region_buffers(client, 1, 10)) == [Status.OK]
        assert values_by_path(client) == {"inline": 1}


def test_eventfd_signals_completions(client: Client) -> None:
    [(key, payload)] = store_blocks(client, 1).items()
    buffer = bytearray(len(payload))
    request = client.submit_get([key], [buffer])
    assert select.select([client], [], [], DEFAULT_TIMEOUT)[0]
    assert client.poll() == [Completion(request, released=True)]
    assert (request.done, request.result(), bytes(buffer)) == (True, [(Status.OK, len(payload))], payload)
    assert not select.select([client], [], [], 0)[0]
    buffer.clear()  # Raises BufferError if the client still pins it.


def test_threads_share_credits_and_a_small_arena(dataplane: Dataplane) -> None:
    with dataplane.client(arena_bytes=2 * MIB) as client, ThreadPoolExecutor(48) as pool:
        assert set(pool.map(lambda _: count_hits(client, store_blocks(client, 3, 50_000)), range(150))) == {3}
        assert values_by_path(client).keys() == {"staged"}


def test_lookups_name_the_card_across_frames(dataplane: Dataplane) -> None:
    with dataplane.client() as client:
        keys = random_keys(9000)
        assert client.put(keys[:1], [b"value"]) == [Status.OK]
        assert client.anchor(keys[-3:-1])
        assert client.anchor(keys[-2:], extend=True)
        assert client.anchor(keys[-1:], extend=True)
        requests: list[Request[int] | Request[list[bool]]] = [
            client.submit_match_prefix(keys),
            client.submit_exists(keys[:-3]),
            client.submit_exists(keys[1:2], anchor=keys[-1]),
            client.submit_exists(keys[1:2]),
        ]
        for request in requests:
            request.result()
        prefix, sparse, anchored, absent = (request.card for request in requests)
        assert prefix == sparse != 0
        assert anchored != 0
        assert absent == 0
