"""Scenarios that need a process of their own. Usage: engine_scenarios.py SCENARIO SOCKET [ARGUMENT...]."""

import contextlib
import os
import resource
import signal
import sys
import threading
import time
from collections.abc import Callable

import akv_client
from akv_client import Client, Status


def connect() -> Client:
    return akv_client.connect(
        sys.argv[2], namespace="engine", timeout=60, connect_timeout=30, arena_bytes=2 << 20
    )


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)


def use_every_path(client: Client) -> None:
    for buffer in (client.allocate(100).view, memoryview(bytearray(100)), memoryview(bytearray(3 << 20))):
        key, payload = os.urandom(32), os.urandom(len(buffer))
        assert client.put([key], [[payload[:7], payload[7:]]]) == [Status.OK], client.last_error
        assert client.get([key], [buffer]) == [(Status.OK, len(payload))]
        assert bytes(buffer) == payload
    assert all(client.counters[f"{path}_values"] for path in ("direct", "staged", "inline"))


def installed(expected: str) -> None:
    with connect() as client:
        use_every_path(client)
        assert client.counters["pure_python"] == (not akv_client.NATIVE) == (expected == "pure")


def other_user(gid: str) -> None:
    os.setgroups([])
    os.setgid(int(gid))
    os.setuid(54_321)
    with connect() as client:
        use_every_path(client)


def fork_during_calls() -> None:
    client, stop = connect(), threading.Event()

    def call() -> None:
        while not stop.is_set():
            client.submit_exists(["key"]).result()

    threads = [threading.Thread(target=call, daemon=True) for _ in range(4)]
    for thread in threads:
        thread.start()
    for _ in range(100):
        if not os.fork():
            signal.alarm(60)
            assert not client.poll()
            assert client.put(["from-child"], [b"x"]) == [Status.NOT_STORED]
            client.close()
            assert connect().stats()
            os._exit(0)
        assert os.wait()[1] == 0
    stop.set()
    for thread in threads:
        thread.join()
    assert client.exists(["from-child"]) == [False]
    assert (client.counters["sessions"], client.last_error) == (1, None)


def fork_in_signal_handler() -> None:
    client, parent = connect(), os.getpid()
    children: list[int] = []
    signal.signal(signal.SIGALRM, lambda *_: children.append(os.fork()))
    for count in range(20):
        signal.setitimer(signal.ITIMER_REAL, 0.003)
        while len(children) == count:
            client.exists(["key"])
        if os.getpid() != parent:
            os._exit(0)
    assert all(os.waitpid(child, 0)[1] == 0 for child in children)
    assert (client.counters["sessions"], client.last_error) == (1, None)


def interrupt_at_random_points() -> None:
    client = connect()
    buffers = [client.allocate(4).view, bytearray(4)]
    client.put(["key"], [b"data"])
    signal.signal(signal.SIGALRM, signal.default_int_handler)
    for microseconds in range(1, 1000):
        with contextlib.suppress(KeyboardInterrupt):
            signal.setitimer(signal.ITIMER_REAL, microseconds / 1e6)
            while True:
                client.get(["key", "key"], buffers)
    wait_until(lambda: not client.is_busy(buffers))
    use_every_path(client)
    assert (client.counters["sessions"], client.last_error) == (1, None)


def exhaust_descriptors() -> None:
    resource.setrlimit(resource.RLIMIT_NOFILE, (64, 64))
    # After its two eventfds, a client needs the socket, the arena, the pidfd and the arena's mapping.
    for spare in range(2, 6):
        before, held = os.listdir("/proc/self/fd"), []
        with contextlib.suppress(OSError):
            while True:
                held.append(os.dup(0))
        for _ in range(spare):
            os.close(held.pop())
        with connect() as client:
            assert "open files" in str(client.last_error), client.last_error
            for fd in held:
                os.close(fd)
            wait_until(client.stats)
        assert os.listdir("/proc/self/fd") == before


def survive_gateway_crash() -> None:
    assert os.getpid() == 1
    client, keys = connect(), [str(index) for index in range(128)]
    pool, payload = client.allocate(128 * 4096).view, os.urandom(4096)
    buffers = [pool[start : start + 4096] for start in range(0, len(pool), 4096)]
    assert set(client.put(keys, [payload] * 128)) == {Status.OK}
    request = client.submit_get(keys, buffers)  # Hangs on the card until the test kills the gateway.
    assert {result.status for result in request.result()} == {Status.MISS}
    wait_until(lambda: request.released and not client.is_busy(pool))
    wait_until(lambda: client.match_prefix(keys) == 128)
    assert {result.status for result in client.get(keys, buffers)} == {Status.OK}
    assert (bytes(pool), client.counters["direct_values"]) == (payload * 128, 256)


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[3:])
