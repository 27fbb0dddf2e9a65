"""Translates the framework's chunk keys to cache keys, and looks them up in the background."""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from vllm.v1.kv_offload.base import (
    LoadStoreSpec,
    LookupResult,
    Medium,
    OffloadingEvent,
    ReqContext,
    get_offload_block_hash,
    get_offload_group_idx,
)
from vllm.v1.kv_offload.config import OffloadingConfig

from akv_client.connector.keys import part_key
from akv_client.connector.store import BlockStore

_FIRST_SCAN_CHUNKS = 32


@dataclass
class Prompt:
    """A request's state in its `ReqContext`.

    Attributes:
        block_hashes: vLLM's own list, which grows with the request.
        root: The prefix of the request's keys, or None if it bypasses the cache.
        results: Lookup result per chunk key; RETRY until the gateway has answered.
        loads: The number of times that each chunk was loaded into the shared pool.
        waiting: Set when a lookup meets a chunk whose state is not settled yet.
    """

    block_hashes: list[bytes]
    root: bytes | None = None
    results: dict[bytes, LookupResult] = field(default_factory=dict)
    loads: Counter[bytes] = field(default_factory=Counter)
    waiting: bool = False


def _part(slice_id: bytes, group: int) -> bytes:
    return b"%b/%d" % (slice_id, group)


@dataclass
class Chunks(LoadStoreSpec):
    """Chunks of one prompt, as (KV cache group, position in `block_hashes`).

    `trailing` tells for every group whether a restore needs only its last window or state.
    """

    root: bytes
    block_hashes: list[bytes]
    trailing: dict[int, bool]
    entries: list[tuple[int, int]]
    block_ids: Sequence[int] = ()  # On the device. Only a worker's store has them.

    async def load(
        self, store: BlockStore, slice_id: bytes, buffers: list[memoryview], deadline: float
    ) -> int:
        """Read one slice of the chunks, and return the number of leading ones that arrived."""
        keys = [part_key(self.root + self.block_hashes[at], _part(slice_id, g)) for g, at in self.entries]
        loaded = await store.load_chain(keys, buffers, deadline)
        store.stats.record("load_failed_blocks", len(keys) - loaded)
        return loaded

    async def store(
        self, store: BlockStore, slice_id: bytes, buffers: list[memoryview], deadline: float
    ) -> int:
        """Write one slice of the chunks, and return their number, or 0 if any of them failed."""
        parts: dict[bytes, dict[int, memoryview]] = {_part(slice_id, group): {} for group in self.trailing}
        for (group, position), buffer in zip(self.entries, buffers, strict=True):
            parts[_part(slice_id, group)][position] = buffer
        trailing = {_part(slice_id, group) for group in self.trailing if self.trailing[group]}
        hashes = [self.root + block for block in self.block_hashes]
        if await store.store_parts(hashes, parts, deadline, trailing):
            return len(buffers)
        store.stats.record("store_failed_blocks", len(buffers))
        return 0


class ChunkIndex:
    """The scheduler's view of akv. A chunk counts as stored if all of `slice_ids` are."""

    def __init__(self, store: BlockStore, config: OffloadingConfig, slice_ids: Sequence[bytes]) -> None:
        self._store = store
        self._config = config
        self._groups = {group.group_id: group for group in config.groups}
        self._slice_ids = slice_ids
        self._lookups = store.create_queue()
        self._queued: dict[str, tuple[Prompt, dict[bytes, int]]] = {}
        self._events: list[OffloadingEvent] = []

    def lookup(self, key: bytes, context: ReqContext) -> LookupResult:
        """Return a chunk's state. The first call returns RETRY and queues the key for `flush`."""
        prompt = context.get_state(Prompt)
        if (result := prompt.results.get(key)) is None:
            if prompt.root is None or not self._store.available:
                return LookupResult.MISS
            result = prompt.results[key] = LookupResult.RETRY
            _, queued = self._queued.setdefault(context.req_id, (prompt, {}))
            queued[key] = context.get_offload_key_position(key)
        prompt.waiting |= result is LookupResult.RETRY
        return result

    def flush(self) -> None:
        """Start the lookups of this step."""
        deadline = time.monotonic() + self._store.options.lookup_timeout
        for prompt, ends in self._queued.values():
            self._lookups.submit(self._look_up(prompt, ends, deadline))
        self._queued.clear()

    async def _look_up(self, prompt: Prompt, ends: dict[bytes, int], deadline: float) -> None:
        """Resolve the keys of `ends`, which holds the token position at which each chunk ends.

        vLLM asks for every key of every group, but needs only the full-attention prefix and the last window
        or state before its end. Earlier keys are forgotten, and looked up if vLLM asks for them again.
        """
        chains: dict[int, list[bytes]] = {}
        sparse: dict[int, list[bytes]] = {}
        for key in sorted(ends, key=ends.__getitem__):
            group = self._groups[get_offload_group_idx(key)]
            dense = group.sliding_window_size_in_chunks is None and ends[key] % group.tokens_per_block == 0
            (chains if dense else sparse).setdefault(group.group_id, []).append(key)

        found: dict[bytes, bool] = {}
        first_miss = math.inf
        # A chain that is cut short by the deadline is useless without time for the other groups.
        chain_deadline = deadline - self._store.options.lookup_timeout / 4 * bool(sparse)
        for keys in chains.values():
            count = await self._store.match_prefix(self._cache_keys(prompt, keys), chain_deadline)
            count //= len(self._slice_ids)
            found |= {key: position < count for position, key in enumerate(keys)}
            first_miss = min([first_miss, *(ends[key] for key in keys[count : count + 1])])
        for group_id, keys in sparse.items():
            group, size = self._groups[group_id], _FIRST_SCAN_CHUNKS
            while keys and ends[keys[-1]] - group.tokens_per_block >= first_miss:
                found[keys.pop()] = False
            missing = group.sliding_window_size_in_chunks or 1
            while keys and missing > 0:
                keys[:], batch = keys[: -(missing + size)], keys[-(missing + size) :]
                stored = iter(await self._store.exists(self._cache_keys(prompt, batch), deadline))
                hits = list(map(all, zip(*[stored] * len(self._slice_ids), strict=True)))
                found.update(zip(batch, hits, strict=True))
                missing, size = missing - sum(hits), 2 * size

        self._store.stats.record("lookup_blocks", len(found))
        self._store.stats.record("hit_blocks", sum(found.values()))
        prompt.results.update({k: LookupResult.HIT if hit else LookupResult.MISS for k, hit in found.items()})
        for key in ends.keys() - found.keys():
            prompt.results.pop(key, None)

    def _cache_keys(self, prompt: Prompt, keys: list[bytes]) -> list[bytes]:
        assert prompt.root is not None
        return [
            part_key(prompt.root + get_offload_block_hash(key), _part(slice_id, get_offload_group_idx(key)))
            for key in keys
            for slice_id in self._slice_ids
        ]

    def locate(self, keys: Iterable[bytes], context: ReqContext) -> Chunks:
        """Describe chunks for a transfer. The request must not bypass the cache."""
        prompt, tokens_per_hash = context.get_state(Prompt), self._config.cache.tokens_per_hash
        entries = [
            (get_offload_group_idx(key), context.get_offload_key_position(key) // tokens_per_hash - 1)
            for key in keys
        ]
        end = 1 + max((position for _, position in entries), default=-1)
        trailing = {g.group_id: g.sliding_window_size_in_chunks is not None for g in self._config.groups}
        return Chunks(prompt.root, prompt.block_hashes[:end], trailing, entries)

    def can_store(self, context: ReqContext) -> bool:
        return context.get_state(Prompt).root is not None and self._store.available

    def record_stored(self, keys: Iterable[bytes], context: ReqContext) -> None:
        """Note a successful store, and announce its new chunks if KV events are enabled."""
        results = context.get_state(Prompt).results
        new = [key for key in keys if results.get(key) is not LookupResult.HIT]
        results.update(dict.fromkeys(new, LookupResult.HIT))
        if new and self._config.enable_kv_cache_events:
            self._events.append(OffloadingEvent(new, Medium.STORAGE, removed=False, req_context=context))

    def take_events(self) -> list[OffloadingEvent]:
        events, self._events = self._events, []
        return events
