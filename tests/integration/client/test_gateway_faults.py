"""Timeouts, cancellation and interruption with a gateway that is suspended or sends bad replies."""

import signal
import struct
import threading
from collections.abc import Callable

import pytest
from akv_client import (
    AuthenticationError,
    Client,
    Completion,
    DeadlineExceededError,
    ProtocolError,
    RequestRefusedError,
    Status,
)
from akv_client._native import MAX_CALLS
from akv_client._protocol import wire

from tests.support.blocks import (
    MIB,
    MISS,
    assert_round_trip,
    count_hits,
    random_keys,
    region_buffers,
    store_blocks,
)
from tests.support.dataplane import Dataplane
from tests.support.gateway_proxy import GatewayProxy, patch_frame
from tests.support.procs import wait_until

# A call that waits for this timeout hangs the test.
FOREVER = 1e6
LATE = 6

MALFORMED_REPLIES: dict[str, tuple[int, Callable[[bytes], bytes]]] = {
    "magic": (wire.EXISTS, lambda frame: patch_frame(frame, magic=b"XXXX")),
    "huge length": (wire.EXISTS, lambda frame: patch_frame(frame, length=0xFFFFFFFF)),
    "other opcode": (wire.EXISTS, lambda frame: patch_frame(frame, opcode=wire.PUT | wire.REPLY)),
    "request opcode": (wire.EXISTS, lambda frame: patch_frame(frame, opcode=wire.EXISTS)),
    "request id": (wire.EXISTS, lambda frame: patch_frame(frame, request_id=999)),
    "count": (wire.EXISTS, lambda frame: patch_frame(frame, count=77)),
    "frame status": (wire.EXISTS, lambda frame: patch_frame(frame, status=99)),
    "short body": (wire.EXISTS, lambda frame: patch_frame(frame, bytes(4))),
    "long body": (wire.EXISTS, lambda frame: patch_frame(frame, bytes(20))),
    "long prefix": (wire.EXISTS, lambda frame: patch_frame(frame, struct.pack("<IIB", 2, 0, 1))),
    "early release": (wire.GET, lambda frame: patch_frame(frame, opcode=wire.RELEASED)),
    "truncated value": (wire.GET, lambda frame: patch_frame(frame[:-1])),
    "buffer overflow": (wire.GET, lambda frame: patch_frame(frame, struct.pack("<II5s", 0, 5, b"12345"))),
    "late inline entry": (wire.GET, lambda frame: patch_frame(frame, struct.pack("<II", LATE, 0))),
    "get status": (wire.GET, lambda frame: patch_frame(frame, struct.pack("<II", 99, 0))),
    "put status": (wire.PUT, lambda frame: patch_frame(frame, struct.pack("<I", 99))),
    "nested stats": (wire.STATS, lambda frame: patch_frame(frame, b"[" * 100_000)),
    "reserved region": (wire.REGISTER, lambda frame: patch_frame(frame, bytes(8))),
}


def delivered_hits(client: Client) -> int:
    stats = client.stats()
    return stats["hits"] - stats["hits_discarded"]


@pytest.mark.parametrize("name", MALFORMED_REPLIES)
def test_malformed_reply_costs_one_session(dataplane: Dataplane, proxy: GatewayProxy, name: str) -> None:
    opcode, rewrite = MALFORMED_REPLIES[name]
    buffer = bytearray(4)
    with dataplane.client(socket=proxy.path, arena_bytes=0, strict=False) as client:
        client.put(["key"], [b"data"])
        proxy.rewrites[opcode] = rewrite
        call_fails: dict[int, Callable[[], object]] = {
            wire.EXISTS: lambda: client.exists(["key"]) == [False],
            wire.GET: lambda: client.get(["key"], [buffer]) == [MISS],
            wire.PUT: lambda: client.put(["key"], [b"data"]) == [Status.NOT_STORED],
            wire.STATS: lambda: client.stats() == {},
            wire.REGISTER: lambda: client.allocate(1),
        }
        assert call_fails[opcode]()
        wait_until(lambda: client.counters["sessions"] == 2, "a new session")
        assert isinstance(client.last_error, ProtocolError)
        assert (client.counters["protocol_errors"], bytes(buffer)) == (1, bytes(4))
        assert_round_trip(client)


@pytest.mark.parametrize("prefix_only", [True, False])
def test_pieces_of_a_lookup_name_their_predecessor(
    dataplane: Dataplane, proxy: GatewayProxy, prefix_only: bool
) -> None:
    keys = ["key"] * 4096 + ["absent"]
    with dataplane.client(socket=proxy.path, timeout=FOREVER) as client:
        client.put(["key"], [b"value"])
        assert (client.match_prefix(keys) if prefix_only else sum(client.exists(keys))) == 4096
    first, second = proxy.frames(wire.EXISTS)
    assert [wire.HEADER.unpack_from(frame)[-1] for frame in (first, second)] == [0, 1]
    assert second[-32:] == first[-32:] != second[-64:-32]


def test_refusal_keeps_the_session(dataplane: Dataplane, proxy: GatewayProxy) -> None:
    proxy.rewrites[wire.EXISTS] = lambda frame: patch_frame(frame, b"no credit", status=1, count=0)
    with dataplane.client(socket=proxy.path) as client:
        with pytest.raises(RequestRefusedError, match="BUSY"):
            client.exists(["key"])
        assert_round_trip(client)
        assert client.counters["refused"] == client.counters["sessions"] == 1


def test_client_with_a_secret_rejects_a_gateway_without_one(dataplane: Dataplane) -> None:
    with pytest.raises(AuthenticationError):
        dataplane.client(secret=bytes(32))


def test_unanswered_hello_is_retried(dataplane: Dataplane, proxy: GatewayProxy) -> None:
    proxy.rewrites[wire.HELLO] = lambda _: b""
    with dataplane.client(socket=proxy.path, strict=False, connect_timeout=0.3) as client:
        wait_until(lambda: client.connected, "the second attempt")
        assert "handshake timed out" in str(client.last_error)


def test_silent_connection_is_replaced(dataplane: Dataplane, proxy: GatewayProxy) -> None:
    proxy.rewrites[wire.EXISTS] = lambda _: b""
    with dataplane.client(socket=proxy.path, unresponsive_timeout=0.1) as client:
        with pytest.raises(DeadlineExceededError):
            client.exists(["key"], timeout=0.5)
        wait_until(lambda: client.counters["sessions"] == 2, "a new session")


def test_internal_error_costs_one_attempt(dataplane: Dataplane, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.delattr("akv_client._transport.io_thread.map_arena")
        client = dataplane.client(strict=False)
        assert client.put(["key"], [b"x"]) == [Status.NOT_STORED]
    with client:
        wait_until(lambda: client.connected, "a new session")
        assert_round_trip(client)


def test_suspended_gateway_costs_one_timeout_and_keeps_region_buffers(dataplane: Dataplane) -> None:
    with dataplane.client(strict=False, unresponsive_timeout=0.1) as client:
        target, source, unused = region_buffers(client, 3, 5000)
        [key], [new_key], plain = store_blocks(client, 1), random_keys(1), bytearray(5000)
        source[:] = b"s" * 5000
        hits = delivered_hits(client)
        with dataplane.suspended():
            get = client.submit_get([key, key], [target, plain], timeout=0.5)
            put = client.submit_put([new_key], [source], timeout=0.5)
            assert (get.result(), put.result()) == ([MISS] * 2, [Status.NOT_STORED])
            for _ in range(3):
                assert client.get([key], [unused], timeout=FOREVER) == [MISS]
            assert not client.connected
            assert set(client.poll()) == {Completion(get, False), Completion(put, False)}
            assert list(map(client.is_busy, (target[-1:], source, unused, plain))) == [
                True,
                True,
                False,
                False,
            ]
        wait_until(lambda: get.released and put.released, "the late replies")
        wait_until(lambda: delivered_hits(client) == hits, "late hits are reported as discarded")
        assert set(client.poll()) == {Completion(get, True), Completion(put, True)}
        assert not client.is_busy([target, source])
        source[:] = bytes(5000)
        count_hits(client, {new_key: b"s" * 5000})  # The PUT may have been cancelled, but not corrupted.
        assert (get.result(), bytes(plain), bytes(unused)) == ([MISS] * 2, bytes(5000), bytes(5000))
        assert client.counters["sessions"] == 1


@pytest.mark.parametrize("closed", [False, True], ids=["connected", "closed"])
def test_dead_gateway_keeps_buffers_until_its_fence_closes(
    dataplane: Dataplane, proxy: GatewayProxy, closed: bool
) -> None:
    proxy.lose_session_at(wire.GET)
    with proxy.open_fence():
        client = dataplane.client(socket=proxy.path, strict=False)
        held, other = region_buffers(client, 2, 5000)
        [key] = store_blocks(client, 1)
        request = client.submit_get([key], [held])
        assert request.result() == [MISS]
        wait_until(lambda: client.counters["sessions"] == 2, "a new session")
        assert [result.status for result in client.get([key, key], [held, other])] == [Status.MISS, Status.OK]
        if closed:
            client.close()
        assert (client.is_busy(held), request.released) == (True, False)
    with client:
        wait_until(lambda: request.released and not client.is_busy(held), "the release")


def test_hit_that_arrives_after_cancel_is_discarded(dataplane: Dataplane, proxy: GatewayProxy) -> None:
    cancelled, buffer = threading.Event(), bytearray(5000)
    proxy.rewrites[wire.GET] = lambda frame: frame if cancelled.wait(60) else b""
    with dataplane.client(socket=proxy.path) as client:
        hits = delivered_hits(client)
        request = client.submit_get(list(store_blocks(client, 1)), [buffer])
        wait_until(lambda: proxy.frames(wire.GET | wire.REPLY), "the proxy holds the hit")
        request.cancel()
        assert (request.result(), request.released) == ([MISS], True)
        cancelled.set()
        wait_until(lambda: client.counters["hits_discarded"] == 1, "the late reply")
        assert (delivered_hits(client), bytes(buffer)) == (hits, bytes(5000))


def test_cancelling_a_partly_sent_put_keeps_the_stream_intact(dataplane: Dataplane) -> None:
    keys, source = random_keys(8), bytearray(b"a" * (8 * MIB))
    with dataplane.client(arena_bytes=0) as client:
        with dataplane.suspended():
            request = client.submit_put(keys, [source] * 8)
            wait_until(lambda: client.counters["inline_values"], "sending has begun")
            request.cancel()
            assert request.result() == [Status.NOT_STORED] * 8
            source[:] = bytes(8 * MIB)
        assert count_hits(client, dict.fromkeys(keys, b"a" * (8 * MIB))) <= 2


def test_signal_handler_exception_cancels_the_call(dataplane: Dataplane, client: Client) -> None:
    [shared], [key], plain = region_buffers(client, 1, 5000), store_blocks(client, 1), bytearray(5000)

    def interrupt(thread_id: int) -> None:
        wait_until(lambda: client.counters["direct_values"], "the GET is sent")
        signal.pthread_kill(thread_id, signal.SIGUSR1)

    previous = signal.signal(signal.SIGUSR1, signal.default_int_handler)
    try:
        with dataplane.suspended():
            threading.Thread(target=interrupt, args=(threading.get_ident(),)).start()
            with pytest.raises(KeyboardInterrupt):
                client.get([key, key], [plain, shared], timeout=FOREVER)
            assert client.is_busy(shared)
    finally:
        signal.signal(signal.SIGUSR1, previous)
    wait_until(lambda: not client.is_busy(shared), "the late reply")
    assert_round_trip(client)
    assert (client.counters["sessions"], bytes(plain)) == (1, bytes(5000))


def test_pending_requests_are_bounded_and_close_fails_them(dataplane: Dataplane, client: Client) -> None:
    with dataplane.suspended():
        requests = [client.submit_exists(["key"], timeout=FOREVER) for _ in range(MAX_CALLS)]
        assert client.exists(["key"], timeout=FOREVER) == [False]
        assert isinstance(client.last_error, RequestRefusedError)
        client.close()
        assert all(request.released and request.result() == [False] for request in requests)
    assert client.match_prefix(["key"], timeout=FOREVER) == 0
