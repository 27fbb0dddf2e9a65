"""Finds the chunks from which a prompt can be restored, with few requests to the gateway."""

from __future__ import annotations

import math
import time
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field

from akv_client.chunks.geometry import ChunkList
from akv_client.transfer.block_store import BlockStore
from akv_client.transfer.tasks import completion

_FIRST_SCAN_CHUNKS = 32
# A prefix that is cut short by the deadline is useless without time to look up its windows and states.
_TRAILING_TIME_FRACTION = 1 / 4


@dataclass
class Found:
    """The result of a lookup.

    Attributes:
        stored: By group and end, for each chunk with a known answer, True if all its slices are stored.
        card: The card of the hit.
        matches: For each prefix match, the ends of the chunks asked for, and the number of slices found.
    """

    stored: defaultdict[int, dict[int, bool]] = field(default_factory=lambda: defaultdict(dict))
    card: int = 0
    matches: list[tuple[range, int]] = field(default_factory=list)


class Lookup:
    """One lookup, which takes at most `lookup_timeout`.

    A restore needs only the full-attention prefix and the last window or state before its end. The result
    leaves out earlier windows and states, and everything beyond the first missing chunk.

    Args:
        store: The connection to the gateway.
        prompt: The source of the keys. Its `chunks` are ignored.
        slices: The indices of the slices that must all be stored for a chunk to be a hit.
    """

    def __init__(self, store: BlockStore, prompt: ChunkList, slices: Sequence[int]) -> None:
        self._store = store
        self._prompt = prompt
        self._slices = slices
        self._found = Found()

    def start(self, prefixes: Mapping[int, range], others: Mapping[int, Sequence[int]]) -> Future[Found]:
        """Start to look up chunks, given their ascending ends in tokens by group. It does not block.

        Args:
            prefixes: Consecutive full-attention chunks. The caller's thread derives their keys, so that its
                limit on work per step covers that.
            others: Windows, states and partial chunks.

        Returns:
            A future of the result. Chunks for which the gateway gave no answer in time are misses.
        """
        keys = {group: self._keys(group, ends) for group, ends in prefixes.items()}
        return self._store.submit(self._run(prefixes, keys, others))

    def _keys(self, group: int, ends: Sequence[int]) -> list[bytes]:
        return self._prompt.keys_of(((group, end) for end in ends), self._slices)

    async def _run(
        self,
        prefixes: Mapping[int, range],
        keys: Mapping[int, list[bytes]],
        others: Mapping[int, Sequence[int]],
    ) -> Found:
        timeout = self._store.options.lookup_timeout
        deadline = time.monotonic() + timeout
        prefix_deadline = deadline - timeout * _TRAILING_TIME_FRACTION if others else deadline
        matches = [self._match(group, ends, keys[group], prefix_deadline) for group, ends in prefixes.items()]
        first_miss = math.inf
        for match in [self._store.submit(task) for task in matches]:
            first_miss = min(first_miss, await completion(match))

        scans = [self._scan_backwards(group, ends, first_miss, deadline) for group, ends in others.items()]
        for scan in [self._store.submit(task) for task in scans]:
            await completion(scan)
        hits = sum(sum(by_end.values()) for by_end in self._found.stored.values())
        self._store.stats.record("hit_blocks", hits)
        return self._found

    async def _match(self, group: int, ends: range, keys: list[bytes], deadline: float) -> float:
        """Return the end of the first missing chunk, or infinity."""
        reply = await self._store.match_prefix(keys, deadline)
        self._store.stats.record("lookup_blocks", len(ends))
        self._found.matches.append((ends, reply.value))
        count = reply.value // len(self._slices)
        self._found.card = self._found.card or reply.card
        self._found.stored[group].update(dict.fromkeys(ends[:count], True))
        if count == len(ends):
            return math.inf
        self._found.stored[group][ends[count]] = False
        return ends[count]

    async def _scan_backwards(self, group: int, ends: Sequence[int], limit: float, deadline: float) -> None:
        """Look up one group's chunks in growing batches, from token `limit` back to a window or state."""
        shape = self._prompt.geometry.groups[group]
        stop = bisect_left(ends, limit + shape.chunk_tokens)
        missing = shape.trailing_chunks or 1
        batch_size = _FIRST_SCAN_CHUNKS
        while stop > 0 and missing > 0:
            batch = ends[max(0, stop - missing - batch_size) : stop]
            reply = await self._store.exists(self._keys(group, batch), deadline)
            self._store.stats.record("lookup_blocks", len(batch))
            self._found.card = self._found.card or reply.card
            for index, end in enumerate(batch):
                first = index * len(self._slices)
                is_stored = all(reply.value[first : first + len(self._slices)])
                self._found.stored[group][end] = is_stored
                missing -= is_stored
            stop -= len(batch)
            batch_size *= 4
