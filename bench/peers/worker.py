"""The client process of one cache: `python -m bench.peers.worker SOCKET ADAPTER MEMORY_BYTES ARGUMENT...`.

It receives over SOCKET the arguments of `run_case`, and replies with the result.
Standard library only.
"""

from __future__ import annotations

import importlib
import os
import sys
import time
from collections.abc import Callable, Sequence
from multiprocessing.connection import Listener
from typing import Any

from bench.measure import cpu_seconds
from bench.peers.clients.base import CacheClient

_STAMP_BYTES = 32


def run_case(client: CacheClient, size: int, batch: int, calls: int, pids: Sequence[int]) -> dict[str, Any]:
    """PUT `calls` batches of new blocks, GET each once, and delete them.

    Every block carries its key at both ends. Only these stamps are written and checked between calls,
    because touching whole blocks would warm the CPU caches.

    Returns:
        The number of `wrong_blocks`, and for `PUT` and `GET` the seconds spent in calls and the CPU
        seconds of the processes `pids`.
    """
    client.prepare(size, batch)
    batches = [[os.urandom(_STAMP_BYTES // 2).hex() for _ in range(batch)] for _ in range(calls)]
    result: dict[str, Any] = {"wrong_blocks": 0}
    operations: dict[str, Callable[[list[str]], None]] = {"PUT": client.put, "GET": client.get}
    for name, operation in operations.items():
        seconds, cpu_before = 0.0, sum(map(cpu_seconds, pids))
        for keys in batches:
            stamps = list(zip(client.blocks, map(str.encode, keys), strict=True))
            for block, stamp in stamps:
                block[:_STAMP_BYTES] = block[-_STAMP_BYTES:] = stamp if name == "PUT" else bytes(_STAMP_BYTES)
            started = time.perf_counter()
            operation(keys)
            seconds += time.perf_counter() - started
            for block, stamp in stamps:
                result["wrong_blocks"] += not block[:_STAMP_BYTES] == block[-_STAMP_BYTES:] == stamp
        result[name] = (seconds, sum(map(cpu_seconds, pids)) - cpu_before)
    client.delete([key for keys in batches for key in keys])
    return result


def main() -> None:
    socket, adapter, memory_bytes, *arguments = sys.argv[1:]
    client = importlib.import_module(f"bench.peers.clients.{adapter}").Client(int(memory_bytes), *arguments)
    with Listener(socket) as listener:
        print("worker ready", flush=True)
        connection = listener.accept()
        while True:
            connection.send(run_case(client, *connection.recv()))


if __name__ == "__main__":
    main()
