"""One system's client process: `python -m bench.failures.worker SOCKET ADAPTER ARGUMENT...`.

It serves the methods of `Worker` over SOCKET. Standard library only.
"""

from __future__ import annotations

import importlib
import itertools
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from multiprocessing.connection import Listener

from bench.failures.clients.base import SLOTS, PrefixCache
from bench.failures.workload import BLOCK_BYTES, BLOCKS, Outcome, block_keys, block_value, count_wrong_bytes

_HOLD_TIMEOUT = 120.0


class Worker:
    """Uses a cache as an engine does: it loads a conversation, and stores it again after a miss.

    Every request has its own thread and no timeout, so a stalled request can delay other requests only inside
    the system under test.
    """

    def __init__(self, cache: PrefixCache) -> None:
        self._cache = cache
        cache.memory[:] = bytes(len(cache.memory))  # Page faults would delay the first requests.
        self._free_slots = deque(range(SLOTS))
        self._pool = ThreadPoolExecutor(SLOTS)
        self._requests: list[Future[Outcome]] = []
        self._stopping = threading.Event()
        self._released = threading.Event()

    def run(self, operation: str, conversations: Sequence[int], seconds: float) -> list[Outcome]:
        """Load or store each conversation once, starting the requests evenly over `seconds`."""
        request = self._load if operation == "load" else self._store
        self._pace(request, conversations, seconds / len(conversations))
        return self._collect()

    def start_traffic(self, conversations: Sequence[int], seconds: float) -> None:
        """Load each conversation every `seconds`, until `stop_traffic`."""
        interval = seconds / len(conversations)
        self._traffic = self._pool.submit(self._pace, self._load, itertools.cycle(conversations), interval)

    def stop_traffic(self) -> list[Outcome]:
        """Wait for all requests, including those of `hold`, and return their outcomes."""
        self._stopping.set()
        self._traffic.result()
        self._stopping.clear()
        return self._collect()

    def hold(self, conversations: Sequence[int]) -> None:
        """Start a load of each conversation, and pause each load after the lookup until `release`."""
        self._released.clear()
        looked_up = threading.Barrier(len(conversations) + 1, timeout=_HOLD_TIMEOUT)
        for conversation in conversations:
            self._requests.append(self._pool.submit(self._held_load, conversation, looked_up))
        looked_up.wait()

    def release(self) -> None:
        self._released.set()

    def locate(self, conversation: int) -> str | None:
        return self._cache.locate(block_keys(conversation)[0])

    def remove(self, conversation: int) -> None:
        self._cache.remove(block_keys(conversation))

    def _pace(self, request: Callable[[int], Outcome], conversations: Iterable[int], interval: float) -> None:
        started = time.monotonic()
        for number, conversation in enumerate(conversations):
            if self._stopping.wait(started + number * interval - time.monotonic()):
                return
            self._requests.append(self._pool.submit(request, conversation))

    def _collect(self) -> list[Outcome]:
        outcomes = [request.result() for request in self._requests]
        self._requests.clear()
        return outcomes

    def _held_load(self, conversation: int, looked_up: threading.Barrier) -> Outcome:
        """Run a load for `hold`. Timing starts at `release`, because the benchmark causes the wait before."""
        released = 0.0

        def wait() -> None:
            nonlocal released
            looked_up.wait()
            self._released.wait(_HOLD_TIMEOUT)
            released = time.monotonic()

        outcome = self._load(conversation, wait)
        return replace(outcome, started=released)

    def _load(self, conversation: int, after_lookup: Callable[[], None] = lambda: None) -> Outcome:
        keys = block_keys(conversation)
        with self._slot() as slot:
            buffers = self._cache.buffers(slot)
            for buffer in buffers:
                buffer[:] = bytes(BLOCK_BYTES)
            started = time.monotonic()
            count = self._cache.load(keys, slot, after_lookup)
            ended = time.monotonic()
            wrong_bytes = sum(map(count_wrong_bytes, keys[:count], map(bytes, buffers)))
        if count < BLOCKS:
            self._store(conversation)  # Not timed, because an engine stores in the background.
        return Outcome(started, ended, count, wrong_bytes)

    def _store(self, conversation: int) -> Outcome:
        keys = block_keys(conversation)
        with self._slot() as slot:
            for key, buffer in zip(keys, self._cache.buffers(slot), strict=True):
                buffer[:] = block_value(key)
            started = time.monotonic()
            stored = self._cache.store(keys, slot)
        return Outcome(started, time.monotonic(), len(keys) if stored else 0)

    @contextmanager
    def _slot(self) -> Iterator[int]:
        """Yield the memory slot that has been free the longest.

        A failed transfer may still access a recently released slot.
        """
        slot = self._free_slots.popleft()
        yield slot
        self._free_slots.append(slot)


def main() -> None:
    socket, adapter, *arguments = sys.argv[1:]
    worker = Worker(importlib.import_module(f"bench.failures.clients.{adapter}").Cache(*arguments))
    with Listener(socket) as listener:
        print("worker ready", flush=True)
        connection = listener.accept()
        while True:
            method, parameters = connection.recv()
            connection.send(getattr(worker, method)(*parameters))


if __name__ == "__main__":
    main()
