"""Finds the chunks from which a prompt can be restored, with few requests to the gateway."""

from __future__ import annotations

import math
import time
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace

from akv_client.connector.store import BlockStore
from akv_client.offload.chunks import Chunk, ChunkList

_FIRST_SCAN_CHUNKS = 32
# A prefix that is cut short by the deadline is useless without time to look up its windows and states.
_TRAILING_TIME_FRACTION = 1 / 4


async def look_up(store: BlockStore, wanted: ChunkList, slices: Sequence[int]) -> dict[Chunk, bool]:
    """Return True for the chunks whose `slices` are all stored. Takes at most `lookup_timeout`.

    vLLM asks for every chunk of every group, but needs only the full-attention prefix and the last window or
    state before its end. Earlier ones are left out of the result. `wanted` must be sorted.
    """
    prefixes: dict[int, list[Chunk]] = defaultdict(list)
    others: dict[int, list[Chunk]] = defaultdict(list)
    for chunk in wanted.chunks:
        is_partial = chunk.end % wanted.geometry.groups[chunk.group].chunk_tokens != 0
        if is_partial or wanted.geometry.is_trailing(chunk.group):
            others[chunk.group].append(chunk)
        else:
            prefixes[chunk.group].append(chunk)

    timeout = store.options.lookup_timeout
    deadline = time.monotonic() + timeout
    prefix_deadline = deadline - timeout * _TRAILING_TIME_FRACTION if others else deadline
    found: dict[Chunk, bool] = {}
    first_miss = math.inf
    for prefix in prefixes.values():
        values = await store.match_prefix(replace(wanted, chunks=prefix).keys(slices), prefix_deadline)
        count = values // len(slices)
        found |= {chunk: position < count for position, chunk in enumerate(prefix)}
        if count < len(prefix):
            first_miss = min(first_miss, prefix[count].end)
    for chunks in others.values():
        found |= await _scan_backwards(store, replace(wanted, chunks=chunks), slices, first_miss, deadline)

    store.stats.record("lookup_blocks", len(found))
    store.stats.record("hit_blocks", sum(found.values()))
    return found


async def _scan_backwards(
    store: BlockStore, wanted: ChunkList, slices: Sequence[int], limit: float, deadline: float
) -> dict[Chunk, bool]:
    """Look up one group's chunks in growing batches, from token `limit` back to a window or state."""
    group = wanted.geometry.groups[wanted.chunks[0].group]
    found = {chunk: False for chunk in wanted.chunks if chunk.end - group.chunk_tokens >= limit}
    end = len(wanted.chunks) - len(found)
    missing = group.trailing_chunks or 1
    batch_size = _FIRST_SCAN_CHUNKS
    while end > 0 and missing > 0:
        start = max(0, end - missing - batch_size)
        batch = wanted.chunks[start:end]
        exists = await store.exists(replace(wanted, chunks=batch).keys(slices), deadline)
        for position, chunk in enumerate(batch):
            first = position * len(slices)
            found[chunk] = all(exists[first : first + len(slices)])
            missing -= found[chunk]
        end = start
        batch_size *= 2
    return found
