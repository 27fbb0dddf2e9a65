"""The client process of one cache: `python -m bench.rivals.worker SOCKET ADAPTER MEMORY_BYTES ARGUMENT...`.

It receives over SOCKET the name and the arguments of one of `_FUNCTIONS`, and replies with the result.
Standard library only.
"""

from __future__ import annotations

import importlib
import os
import sys
import time
from collections.abc import Callable, Sequence
from multiprocessing.connection import Listener

from bench.measure import cpu_seconds
from bench.rivals.clients.base import CacheClient

INTACT, MISS, WRONG = "intact", "miss", "wrong value"
_STAMP_BYTES = 32


def new_keys(count: int) -> list[str]:
    return [os.urandom(_STAMP_BYTES // 2).hex() for _ in range(count)]


def stamp_of(key: str) -> bytes:
    """Return the bytes at both ends of a key's value. They differ from the key, which caches also store."""
    return key[::-1].encode()


def transfer(client: CacheClient, operation: str, keys: list[str]) -> tuple[float, int]:
    """PUT or GET one batch, and return the call's seconds and the number of wrong blocks.

    Only the stamps are written and checked, because touching whole blocks would warm the CPU caches.
    """
    is_put = operation == "PUT"
    stamps = list(zip(client.blocks, map(stamp_of, keys), strict=True))
    for block, stamp in stamps:
        block[:_STAMP_BYTES] = block[-_STAMP_BYTES:] = stamp if is_put else bytes(_STAMP_BYTES)
    started = time.perf_counter()
    (client.put if is_put else client.get)(keys)
    seconds = time.perf_counter() - started
    return seconds, sum(not block[:_STAMP_BYTES] == block[-_STAMP_BYTES:] == stamp for block, stamp in stamps)


def audit(client: CacheClient, keys: list[str]) -> list[str]:
    """Read each value separately, compare all its bytes, and return `INTACT`, `MISS` or `WRONG` per key."""
    size = len(client.filler)
    batch = len(client.blocks)
    client.prepare(size, 1)
    outcomes = [_audit_value(client, key) for key in keys]
    client.prepare(size, batch)
    return outcomes


def _audit_value(client: CacheClient, key: str) -> str:
    [block] = client.blocks
    block[:] = bytes(len(block))
    try:
        client.get([key])
    except LookupError:
        return MISS
    expected = stamp_of(key) + client.filler[_STAMP_BYTES:-_STAMP_BYTES] + stamp_of(key)
    return INTACT if bytes(block) == expected else WRONG


def measure(
    client: CacheClient, operation: str, batches: list[list[str]], pids: Sequence[int]
) -> tuple[float, float, int]:
    """PUT, GET or BORROW the batches, with one call for each.

    Returns:
        The seconds spent in calls, the CPU seconds of the processes `pids`, and the number of wrong blocks.
    """
    cpu_before = sum(map(cpu_seconds, pids))
    if operation == "BORROW":
        calls = [(_borrow(client, keys), 0) for keys in batches]
    else:
        calls = [transfer(client, operation, keys) for keys in batches]
    cpu = sum(map(cpu_seconds, pids)) - cpu_before
    return sum(seconds for seconds, _ in calls), cpu, sum(wrong_blocks for _, wrong_blocks in calls)


def _borrow(client: CacheClient, keys: list[str]) -> float:
    started = time.perf_counter()
    client.borrow(keys)
    return time.perf_counter() - started


_FUNCTIONS: dict[str, Callable[..., object]] = {
    "prepare": lambda client, size, batch: client.prepare(size, batch),
    "delete": lambda client, keys: client.delete(keys),
    "uncache": lambda client, keys: client.uncache(keys),
    "transfer": transfer,
    "audit": audit,
    "measure": measure,
}


def main() -> None:
    socket, adapter, memory_bytes, *arguments = sys.argv[1:]
    client = importlib.import_module(f"bench.rivals.clients.{adapter}").Client(int(memory_bytes), *arguments)
    with Listener(socket) as listener:
        print("worker ready", flush=True)
        connection = listener.accept()
        while True:
            function, parameters = connection.recv()
            connection.send(_FUNCTIONS[function](client, *parameters))


if __name__ == "__main__":
    main()
