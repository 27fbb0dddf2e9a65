"""Scenarios that need a process of their own. Usage: engine_scenarios.py SCENARIO SOCKET [ARGUMENT...]."""

import contextlib
import ctypes
import os
import resource
import signal
import sys
import threading
import time
from collections.abc import Callable

import akv_client
from akv_client import Client, Request, Status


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


def installed() -> None:
    with connect() as client:
        use_every_path(client)


def count_gil_handovers() -> None:
    """Needs count_signals.c preloaded. CPython signals a condition variable to drop and to take the GIL."""
    signals = ctypes.c_long.in_dll(ctypes.CDLL(None), "signals")

    def count(call: Callable[..., object], *arguments: object) -> int:
        # This covers all threads. The minimum leaves out the I/O thread's one-time log messages.
        counts = []
        for _ in range(3):
            before = signals.value
            call(*arguments)
            counts.append(signals.value - before)
        return min(counts)

    def submit_and_poll(client: Client, submit: Callable[..., Request[object]], *arguments: object) -> None:
        request = submit(*arguments)
        while not request.done:
            pass
        assert client.poll() == [(request, True)]
        assert request.result()

    one_handover = count(os.stat, "/")
    assert one_handover > 0
    for path, arena_bytes in (("direct", 0), ("staged", 2 << 20), ("inline", 0)):
        with akv_client.connect(sys.argv[2], namespace="gil", timeout=60, arena_bytes=arena_bytes) as client:
            # The larger batches exceed the arena, and the keys of one frame.
            for batch, size in ((1, 4096), (16, 512 << 10), (5000, 8)):
                memory = client.allocate(batch * size).view if path == "direct" else bytearray(batch * size)
                keys = [os.urandom(32) for _ in range(batch)]
                buffers = [memoryview(memory)[index * size :][:size] for index in range(batch)]
                calls = {
                    "put": (keys, buffers),
                    "get": (keys, buffers),
                    "match_prefix": (keys,),
                    "exists": (keys,),
                }
                for name, arguments in calls.items():
                    blocking, submit = getattr(client, name), getattr(client, f"submit_{name}")
                    assert count(blocking, *arguments) <= one_handover, (path, batch, name)
                    assert count(submit_and_poll, client, submit, *arguments) == 0, (path, batch, name)
                assert client.get(keys, buffers) == [(Status.OK, size)] * batch
            assert [name for name, value in client.counters.items() if value] == [
                "sessions",
                f"{path}_values",
            ]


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
        inherited = client.submit_exists(["key"])
        if not os.fork():
            signal.alarm(60)
            assert inherited.done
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
    # After its two eventfds, a client needs the socket, three passed descriptors and the arena's mapping.
    for spare in range(2, 7):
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
