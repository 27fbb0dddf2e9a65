"""One system's client process: `python -m bench.failures.worker SOCKET ADAPTER ARGUMENT...`.

It receives the arguments of `Worker.run` over SOCKET and replies with the result. Standard library only.
"""

from __future__ import annotations

import importlib
import itertools
import sys
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from multiprocessing.connection import Listener

from bench.failures.clients.base import SLOTS, PrefixCache
from bench.failures.workload import BLOCK_BYTES, Outcome, block_keys, block_value, count_wrong_bytes


class Worker:
    def __init__(self, cache: PrefixCache) -> None:
        self._cache = cache
        cache.memory[:] = bytes(len(cache.memory))  # Page faults would delay the first requests.
        self._slots = itertools.cycle(range(SLOTS))

    def run(self, operation: str, conversations: Sequence[int], seconds: float) -> list[Outcome]:
        """Load or store each conversation once, starting the requests evenly over `seconds`.

        Every request has its own thread and no timeout, so a stalled one delays others only if the system
        makes it.
        """
        request = {"load": self._load, "store": self._store}[operation]
        started, futures = time.monotonic(), []
        with ThreadPoolExecutor(len(conversations)) as pool:
            for number, conversation in enumerate(conversations):
                time.sleep(max(0.0, started + seconds * number / len(conversations) - time.monotonic()))
                futures.append(pool.submit(request, block_keys(conversation), next(self._slots)))
        return [future.result() for future in futures]

    def _load(self, keys: list[bytes], slot: int) -> Outcome:
        buffers = self._cache.buffers(slot)
        for buffer in buffers:
            buffer[:] = bytes(BLOCK_BYTES)
        started = time.monotonic()
        count = self._cache.load(keys, slot)
        ended = time.monotonic()
        return Outcome(started, ended, count, sum(map(count_wrong_bytes, keys[:count], map(bytes, buffers))))

    def _store(self, keys: list[bytes], slot: int) -> Outcome:
        for key, buffer in zip(keys, self._cache.buffers(slot), strict=True):
            buffer[:] = block_value(key)
        started = time.monotonic()
        stored = self._cache.store(keys, slot)
        return Outcome(started, time.monotonic(), len(keys) if stored else 0)


def main() -> None:
    socket, adapter, *arguments = sys.argv[1:]
    worker = Worker(importlib.import_module(f"bench.failures.clients.{adapter}").Cache(*arguments))
    with Listener(socket) as listener:
        print("worker ready", flush=True)
        connection = listener.accept()
        while True:
            connection.send(worker.run(*connection.recv()))


if __name__ == "__main__":
    main()
