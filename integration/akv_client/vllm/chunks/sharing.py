"""Divides the writes and reads of replicated slices among the ranks that have them."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from typing import NamedTuple, Protocol

from akv_client.vllm.chunks.geometry import Slice


class Worker(Protocol):
    """The fields of `akv_client.vllm.messages.Handshake` that describe a worker's slices."""

    rank: int
    node: str
    block_bytes: dict[Slice, int]
    can_broadcast: bool


def choose_writers(workers: Sequence[Worker]) -> dict[int, set[Slice]]:
    """Return the slices that each rank writes. On each node, the first rank that has a slice writes it."""
    first_ranks: dict[tuple[str, Slice], int] = {}
    for worker in workers:
        for kv_slice in worker.block_bytes:
            first_ranks.setdefault((worker.node, kv_slice), worker.rank)
    writers: dict[int, set[Slice]] = defaultdict(set)
    for (_, kv_slice), rank in first_ranks.items():
        writers[rank].add(kv_slice)
    return dict(writers)


class Readers(NamedTuple):
    """The division of each load among an engine's workers.

    Attributes:
        workers: The number of the engine's workers, each of which takes part in every load.
        divide_loads: True if the ranks that have a replicated slice each read a share of it, and broadcast
            that share.
        per_load: The number of ranks that divide a load, or 1 if loads are not divided.
        block_bytes: For each group, the most bytes that any `per_load` such ranks read for one block.
    """

    workers: int
    divide_loads: bool
    per_load: int
    block_bytes: Mapping[int, int]


def choose_readers(workers: Sequence[Worker], tensor_ranks: int) -> Readers:
    """Decide how the workers of an engine with this tensor parallel size read a load."""
    divide_loads = _can_divide_loads(workers)
    per_load = tensor_ranks if divide_loads else 1
    return Readers(len(workers), divide_loads, per_load, _read_bytes(workers, per_load))


def _can_divide_loads(workers: Sequence[Worker]) -> bool:
    """Return True if some ranks can broadcast, and the ranks of each broadcast are on one node.

    Otherwise the model would wait for broadcasts over the network, and each node's cache would evict the
    values that the other nodes read.
    """
    broadcast = {kv_slice for worker in workers if worker.can_broadcast for kv_slice in worker.block_bytes}
    nodes: dict[Slice, set[str]] = defaultdict(set)
    for worker in workers:
        for kv_slice in broadcast.intersection(worker.block_bytes):
            nodes[kv_slice].add(worker.node)
    return bool(nodes) and all(len(names) == 1 for names in nodes.values())


def _read_bytes(workers: Sequence[Worker], readers: int) -> Mapping[int, int]:
    largest: Counter[int] = Counter()
    for worker in workers:
        sizes: Counter[int] = Counter()
        for kv_slice, size in worker.block_bytes.items():
            is_read_once = kv_slice.is_replicated and worker.can_broadcast
            sizes[kv_slice.group] += size if is_read_once else size * readers
        largest |= sizes
    return largest
