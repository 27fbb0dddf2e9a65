"""One long dialog, stored and restored by one client as a connector does it."""

from __future__ import annotations

import os
import time
from contextlib import ExitStack, closing
from pathlib import Path

from akv_client.connector.keys import part_key
from akv_client.connector.options import ConnectorOptions
from akv_client.connector.parts import Part
from akv_client.connector.store import BlockStore

from akvcli.local import LocalCluster
from bench.measure import shuffled
from bench.options import Options
from bench.results import Result, require

_BLOCK_BYTES = 2 << 20
_BLOCK_TOKENS = 16
_WORKERS = (1, 4)
_PART = b"kv"


def run(options: Options, result: Result) -> None:
    """Throughput of a 1 GiB dialog, and how its CPU time is shared by the threads at each end."""
    size = (64 if options.quick else 1024) << 20
    with ExitStack() as stack:
        cluster = stack.enter_context(LocalCluster(capacity=2 * size, gateways=0))
        [card] = cluster.cards
        gateways = {
            f"thread_pool_size {count}": cluster.add_gateway(thread_pool_size=count) for count in _WORKERS
        }
        cluster.wait_active()
        result.conditions = {"bytes": size, "block_bytes": _BLOCK_BYTES}
        stores = {
            name: stack.enter_context(
                closing(BlockStore(ConnectorOptions(str(gateway.socket), io_timeout=60)))
            )
            for name, gateway in gateways.items()
        }
        memory = {name: store.client.allocate(size).view for name, store in stores.items()}
        for repeat in range(-1, options.repeats):  # Repeat -1 is a warm-up.
            for name in shuffled(stores, repeat):
                pids = {"gateway": gateways[name].dataplane.pid, "card": card.pid}
                _sample(stores[name], memory[name], pids, name, result if repeat >= 0 else Result(suite=""))


def _sample(store: BlockStore, memory: memoryview, pids: dict[str, int], name: str, result: Result) -> None:
    blocks = [memory[start : start + _BLOCK_BYTES] for start in range(0, len(memory), _BLOCK_BYTES)]
    hashes = [os.urandom(32) for _ in blocks]
    keys, gigabytes = [part_key(digest, _PART) for digest in hashes], len(memory) / 1e9
    for operation in ("store", "restore"):
        for block, key in zip(blocks, keys, strict=True):
            block[: len(key)] = key if operation == "store" else bytes(len(key))
        before, started = {end: _thread_seconds(pid) for end, pid in pids.items()}, time.perf_counter()
        if operation == "store":
            complete = store.run(store.store_parts(hashes, {_PART: Part(dict(enumerate(blocks)))})).complete
        else:
            complete = store.run(store.load_chain(0, keys, blocks, len(keys) * _BLOCK_TOKENS)) == len(keys)
        result.add(operation, name, "GB/s", gigabytes / (time.perf_counter() - started))
        for end, pid in pids.items():
            used = [seconds - before[end].get(thread, 0) for thread, seconds in _thread_seconds(pid).items()]
            result.add(f"{operation}, {end}", name, "CPU s/GB", sum(used) / gigabytes)
            result.add(
                f"{operation}, {end}", name, "busiest thread, % of CPU time", 100 * max(used) / sum(used)
            )
        require(complete and [block[:32] for block in blocks] == keys, "a block was missing or wrong")
    store.client.delete(keys)


def _thread_seconds(pid: int) -> dict[str, float]:
    """Return the CPU time of each of a process's threads."""
    tasks = Path(f"/proc/{pid}/task").iterdir()
    return {task.name: int((task / "schedstat").read_text().split()[0]) / 1e9 for task in tasks}
