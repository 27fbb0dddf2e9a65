"""akv as the storage level (L3) of SGLang's hierarchical cache."""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import contextmanager
from itertools import accumulate, takewhile
from typing import Any, NoReturn

import sglang

from akv_client.compat.releases import check_release

# Check the release first, because the imports below may fail obscurely in an untested release.
check_release("SGLang", sglang.__version__)

import torch
from sglang.srt import runtime_context
from sglang.srt.mem_cache import hicache_storage as hicache
from sglang.srt.mem_cache.hicache_storage import PoolHitPolicy, PoolTransfer, PoolTransferResult

from akv_client.connector_options import ConnectorOptions
from akv_client.identity.keys import (
    SGLANG_KEY_VERSION,
    fingerprint,
    fingerprint_parts,
    format_parts,
    part_key,
)
from akv_client.identity.verification import VERIFY_ADVICE
from akv_client.sglang.exporter import MetricsExporter
from akv_client.sglang.guard import BATCH_SLOTS, PageGuard
from akv_client.sglang.hicache_hooks import install_hooks
from akv_client.sglang.page_identity import check_settings, describe_model, describe_rank
from akv_client.sglang.pages import HostPages
from akv_client.sglang.prompts import PromptCounter
from akv_client.sglang.restore.load_planner import PlannedLoad
from akv_client.sglang.restore.prefetch import LocalPrefix, Miss, Prefetch
from akv_client.sglang.restore.prefetcher import Prefetcher
from akv_client.sglang.restore.turns import Turns
from akv_client.sglang.tenants import RequestTenants
from akv_client.sglang.verification import VerificationReporter
from akv_client.sglang.weights import weight_tagger
from akv_client.tenant_list import TenantList
from akv_client.transfer.block_store import BlockStore
from akv_client.transfer.card_queue import Direction, Outcome
from akv_client.transfer.gateway import Block, Reply, block_size
from akv_client.transfer.parts import Part
from akv_client.usage.meter import Meter
from akv_client.values import MEMORY_CARD, LoadMiss

logger = logging.getLogger(__name__)

_KV = "kv"
_SGLANG_OPTIONS = {
    "backend_name",
    "module_path",
    "class_name",
    "interface_v1",
    "allocator",
    "file_storage_path",
}
# A backend call starts no new batch after running for this many seconds, because SGLang exits if a call
# blocks a cache flush for 60 s. The limit does not apply to a `PlannedLoad`, which a flush cancels.
_MAX_CALL_SECONDS = 20.0
_NEEDS_V1 = 'akv needs "interface_v1": 1 in --hicache-storage-backend-extra-config'

# Moves the values of the pages at some positions of a prompt. Returns the pages moved, and the outcome.
_Move = Callable[[PoolTransfer, list[bytes], list[int], list[Block]], tuple[int, Outcome]]


def _is_first_on_node() -> bool:
    """Return True if no lower tensor-parallel rank of this pipeline stage runs on this node."""
    parallel = runtime_context.get_parallel()
    nodes_per_stage = max(1, parallel.nnodes // parallel.pp_size)
    return bool(parallel.tp_rank % max(1, parallel.tp_size // nodes_per_stage) == 0)


def _restorable_lengths(transfer: PoolTransfer, stored: Sequence[bool]) -> set[int]:
    """Return the prefix lengths, in pages, that a pool can restore, given which of its pages are stored."""
    if transfer.hit_policy == PoolHitPolicy.TRAILING_PAGES:
        window = len(transfer.keys or ()) or 1
        return {end for end in range(1, len(stored) + 1) if all(stored[max(0, end - window) : end])}
    # With BLOCK_GROUPS, the pool stores one value per `block_pages` pages, under the hash of the last page.
    step = max(1, transfer.block_pages) if transfer.hit_policy == PoolHitPolicy.BLOCK_GROUPS else 1
    return set(takewhile(lambda end: stored[end - 1], range(step, len(stored) + 1, step)))


class _ThreadState(threading.local):
    """Per-thread state shared by the hooks and the backend, which cannot pass arguments through SGLang.

    Attributes:
        tenant: The tenant of the thread's current lookup, load or store.
        card: The card of the thread's last lookup.
        local_prefixes: The starts of that lookup's hit that are nearer than `card`.
        near_pages: The number of that hit's pages that need only the memory tier, and that need no peer.
        only_pages: If not None, the thread's lookups stop at the first page that is not among these.
        prefetch: The hit that the thread loads.
        planned_pools: The pools that the `PlannedLoad` of `prefetch` covers.
        will_store: SGLang will store the pages of `planned_pools` after the prefill.
        on_local_prefix: Called when a pool's part of a local prefix of `prefetch` has arrived.
        found_gap: The thread has stored pages of a prompt whose earlier pages are not all on this server.
        is_repeat: The thread stores a node's ancestors again, because it has found such a gap.
        has_reached_gap: Those repeated stores have reached the first missing page.
    """

    tenant: str | None = None
    card = 0
    local_prefixes: tuple[LocalPrefix, ...] = ()
    near_pages: tuple[int, int] = (0, 0)
    only_pages: frozenset[str] | None = None
    prefetch: Prefetch | None = None
    planned_pools: Sequence[str] = ()
    will_store = False
    on_local_prefix: Callable[[], None] | None = None
    found_gap = False
    is_repeat = False
    has_reached_gap = False


class AkvStorage(hicache.HiCacheStorage):
    """Moves pages between SGLang's host pools and akv.

    SGLang creates one instance per rank and calls it from background threads: one for lookups, one for
    stores, and with `hicache_hooks` one for each load. If several ranks have identical KV, only one per node
    stores a page. SGLang uses the v1 methods for the KV pool, and the v2 methods for the other pools, such as
    those of sliding windows, Mamba states and indexers.

    A key is SGLang's hash of one page, which holds the pool's `page_size` tokens. Lookups and transfers block
    their thread, and report a failure of the gateway or a card as a miss.

    Args:
        config: Its `extra_config` takes the fields of `ConnectorOptions`.

    Attributes:
        prefetcher: Owns the state of this rank's hits.
        prompts: Counts the prompts, and announces the engine. None on all ranks but the first.
        tenants: Assigns requests, lookups and stores to tenants.
        turns: Repeats the lookups of queued requests.
        verification: Builds the reports for `akv verify`.

    Raises:
        ValueError: An option is invalid, or a server setting is not supported.
        MissingInterfaceError: This build of SGLang lacks an interface that akv needs.
    """

    # Each rank stores its own heads of an MHA draft model, even if the target uses MLA. See `describe_rank`.
    rank_keyed_mha_drafts = True

    def __init__(self, config: hicache.HiCacheStorageConfig, _factory_arguments: object = None) -> None:
        check_settings()
        # Install the hooks first, so that a rank that fails below still joins `WeightTagger.exchange`.
        install_hooks()
        if not config.extra_config.get("interface_v1"):
            raise ValueError(_NEEDS_V1)
        self._options = ConnectorOptions.parse(
            {name: value for name, value in config.extra_config.items() if name not in _SGLANG_OPTIONS}
        )
        self._config = config
        self._is_first_rank = config.tp_rank == config.pp_rank == config.attn_cp_rank == 0
        if self._is_first_rank:
            logger.info(VERIFY_ADVICE)
        # SGLang elects one writer of replicated KV for all nodes, but each node may have a private cache.
        self.requires_rank_local_backup = _is_first_on_node()
        self._model = describe_model(self._options.model_id)
        self._fingerprint = fingerprint(self._model)
        self._announcing = threading.Lock()
        tenants = self._options.tenants
        self.tenants = RequestTenants(
            TenantList(tenants, self._options.namespace, logger) if tenants else None
        )
        self._store = BlockStore(self._options, int(self._options.staging_bytes))
        weight_tagger.options.put(self._options)
        self._metrics = MetricsExporter(self._store)
        self.prefetcher = Prefetcher(self._store, self._count_miss)
        meter = Meter(self._store.client, self.prefetcher.cost, logger)
        self.prompts = PromptCounter(meter, config, self.tenants) if self._is_first_rank else None
        self.turns = Turns()
        self.verification = VerificationReporter(self._store, config.dp_rank)
        self._thread = _ThreadState()
        self._pools: dict[str, HostPages] = {}
        self._guards: dict[str, PageGuard] = {}
        self._warned_about_prefix = False
        self._warned_about_decode = False

    def register_mem_pool_host(self, mem_pool_host: Any) -> None:
        """Register the KV pool. It must come before all other pools. See `register_mem_host_pool_v2`."""
        super().register_mem_pool_host(mem_pool_host)
        self.register_mem_host_pool_v2(mem_pool_host, _KV)
        weight_tagger.on_change = self._announce_fingerprint

    def register_mem_host_pool_v2(self, host_pool: Any, host_pool_name: str) -> None:
        """Register a host pool, and share it with the gateway if its allocator and layout allow that.

        Raises:
            ValueError: The pool is not supported, or has no free pages for the `PageGuard`.
        """
        # SGLang registers the KV pool twice: here, and through `register_mem_pool_host`.
        if (name := str(host_pool_name)) in self._pools:
            return
        # Include the KV pool's format tag, which describes how the model's layers are divided among pools.
        rank = describe_rank(self._config, host_pool)
        pages = HostPages(name, host_pool, [rank, self.mem_pool_host.storage_format_tag])
        if self._options.port:
            transfers = 'copied; use "socket" instead of "port"'
        elif name not in BATCH_SLOTS or not host_pool.allocator:
            transfers = "copied"
        elif not pages.shareable:
            transfers = 'copied; set "allocator": "shm"'
        else:  # Create the guard even if this rank copies, because all ranks must reserve equally many pages.
            self._guards[name] = PageGuard.of(host_pool, BATCH_SLOTS[name])
            transfers = "direct" if pages.contiguous else "copied; use a page-first --hicache-mem-layout"
            if pages.contiguous:
                pages.share(self._store.client)
        # Replace the dict instead of mutating it, because a draft model's pool is registered while the I/O
        # threads are running.
        self._pools = self._pools | {name: pages}
        self.verification.pinned_bytes += pages.pinned_bytes
        self.verification.page_bytes[name] = pages.page_bytes / (
            1 if rank["tensor"] else self._config.tp_size
        )
        logger.info(
            "akv: namespace %s, gateway %s, %s transfers are %s",
            self._options.namespace,
            "connected" if self._store.available else "not connected yet",
            name,
            transfers,
        )
        self._announce_fingerprint()

    def _announce_fingerprint(self) -> None:
        """Log and export the parts of this rank's fingerprint, if the weights are known and a part is new."""
        with self._announcing:
            weights = weight_tagger.identity()
            layout = {name: pages.parts for name, pages in self._pools.items()}
            parts = fingerprint_parts({"weights": weights} | self._model | {"layout": layout})
            if weights is None or parts == self.verification.fingerprint:
                return
            self.verification.fingerprint = parts
            self._metrics.set_fingerprint(parts)
            logger.info("akv: fingerprint parts: %s", format_parts(parts))

    def exists(self, key: str) -> bool:
        return self.batch_exists([key]) == 1

    def batch_exists(self, keys: list[str], extra_info: Any = None) -> int:
        """Return the number of leading pages that the KV pool can restore."""
        return int(self.batch_exists_v2(keys).kv_hit_pages)

    def batch_exists_v2(
        self, keys: list[str], pool_transfers: Sequence[PoolTransfer] = (), extra_info: Any = None
    ) -> PoolTransferResult:
        """Find the prefixes of `keys` that the KV pool and all the other pools can restore.

        The lookup blocks for at most `lookup_timeout`. It does not pin pages on the cards, so a page that was
        found can still fail to load.

        Args:
            keys: The hashes of consecutive pages.
            pool_transfers: The other pools that a restore needs, each with its hit policy.
            extra_info: Unused.

        Returns:
            Lengths in pages: the longest prefix that all pools can restore, the longest for each pool, and
            all prefixes that all pools can restore.
        """
        deadline = time.monotonic() + self._options.lookup_timeout
        self._thread.card = 0
        self._thread.local_prefixes = ()
        self._thread.near_pages = (0, 0)
        if self._thread.only_pages is not None:
            keys = list(takewhile(self._thread.only_pages.__contains__, keys))
        hashes = self._hashes(keys)
        if not hashes:
            return PoolTransferResult(0, {_KV: 0}, [])
        store = self._store.for_tenant(self._thread.tenant)
        found = store.run(store.match_prefix(self._cache_keys(_KV, hashes), deadline))
        hashes = hashes[: found.value // len(self._pools[_KV].parts)]
        longest = {_KV: len(hashes)}
        restorable = set(range(1, len(hashes) + 1))
        other_pools = pool_transfers if hashes and pool_transfers else ()
        replies = []
        for transfer in other_pools:
            reply = store.run(store.exists(self._cache_keys(transfer.name, hashes), deadline))
            replies.append((transfer, reply))
            lengths = self._lengths_in_pool(transfer, reply.value)
            longest[transfer.name] = max(lengths, default=0)
            restorable &= lengths
        hit = max(restorable, default=0)
        self._store.stats.record("lookup_blocks", len(keys))
        self._store.stats.record("hit_blocks", hit)
        store.client.count_misses(LoadMiss.UNUSABLE, found.value - hit * len(self._pools[_KV].parts))
        self._locate_hit(keys[:hit], found, replies)
        self._metrics.export()
        return PoolTransferResult(hit, longest, sorted(restorable))

    def _lengths_in_pool(self, transfer: PoolTransfer, flags: Sequence[int]) -> set[int]:
        """Return the prefix lengths that a pool can restore, given a flag for each of its `_cache_keys`."""
        count = len(self._pools[transfer.name].parts)
        stored = [all(flags[start : start + count]) for start in range(0, len(flags), count)]
        return _restorable_lengths(transfer, stored)

    def _locate_hit(
        self, pages: Sequence[str], kv: Reply[int], others: Sequence[tuple[PoolTransfer, Reply[list[bool]]]]
    ) -> None:
        """Set the thread's `card` and `local_prefixes` from the lookups of all pools."""

        def restorable(flags_of: Callable[[Reply[Any]], bytes]) -> int:
            lengths = set(range(sum(takewhile(bool, flags_of(kv))) // len(self._pools[_KV].parts) + 1))
            for transfer, reply in others:
                lengths &= self._lengths_in_pool(transfer, flags_of(reply))
            return max(lengths, default=0)

        local_hits = (
            (MEMORY_CARD, restorable(lambda reply: reply.memory_keys)),
            (kv.own_card, restorable(lambda reply: reply.own_keys)),
        )
        self._thread.near_pages = (local_hits[0][1], local_hits[1][1])
        replies: list[Reply[Any]] = [kv, *(reply for _, reply in others)]
        self._thread.card = next((reply.other_card for reply in replies if reply.other_card), 0)
        covered = 0
        for card, count in local_hits:
            if count >= len(pages):
                self._thread.card = card
                return
            if count > covered:
                self._thread.local_prefixes += (LocalPrefix(card, frozenset(pages[:count])),)
                covered = count

    def batch_get_v1(self, keys: list[str], host_indices: torch.Tensor, extra_info: Any = None) -> list[bool]:
        """Load pages of the KV pool, as `batch_get_v2` does."""
        return self.batch_get_v2([PoolTransfer(_KV, host_indices, keys=keys)])[_KV]

    def batch_set_v1(self, keys: list[str], host_indices: torch.Tensor, extra_info: Any = None) -> list[bool]:
        """Store pages of the KV pool, as `batch_set_v2` does."""
        return self.batch_set_v2([PoolTransfer(_KV, host_indices, keys=keys)], extra_info)[_KV]

    def batch_get_v2(self, transfers: list[PoolTransfer], extra_info: Any = None) -> dict[str, list[bool]]:
        """Load pages into the host pools, and block until the load completes or is aborted.

        Args:
            transfers: Each has a pool's name, page hashes in prompt order, and `host_indices`: a tensor of
                `len(keys) * page_size` token slots, page by page.
            extra_info: Unused.

        Returns:
            By pool, True for each page that arrived. Within a transfer, all pages after a miss are False.
            SGLang may free the failed pages immediately, because the `PageGuard` prevents their reuse while
            the gateway may access them.
        """
        return self._transfer_all("load", transfers, ())

    def batch_set_v2(self, transfers: list[PoolTransfer], extra_info: Any = None) -> dict[str, list[bool]]:
        """Store pages from the host pools, and block until the gateway has them or the store is aborted.

        A decode server stores nothing, because it cannot identify the prefill server's weights.

        Args:
            transfers: As for `batch_get_v2`.
            extra_info: `extra_info.prefix_keys` has the hashes of the prompt's earlier pages, which are
                needed to keep the prompt on one card.

        Returns:
            By pool, True for each stored page. Within a transfer, all pages after a failure are False.
        """
        if self.is_decode_server:
            if not self._warned_about_decode:
                self._warned_about_decode = True
                logger.warning(
                    "akv: a decode server stores nothing; the prefill server's weights are unknown"
                )
            return {transfer.name: [False] * len(transfer.keys or ()) for transfer in transfers}
        prefix = extra_info.prefix_keys if extra_info else None
        if prefix is None and not self._warned_about_prefix:
            self._warned_about_prefix = True
            logger.warning('akv: set "hicache_storage_pass_prefix_keys": true to keep each chat on one card')
        return self._transfer_all("store", transfers, prefix or ())

    def clear(self) -> None:
        """Keep the pages, which other engines share. SGLang calls this when it switches its role."""

    def close(self) -> None:
        weight_tagger.on_change = lambda: None
        with self._announcing:
            self._metrics.set_fingerprint({})
        self.tenants.close()
        self._store.close()

    @property
    def is_decode_server(self) -> bool:
        """True while this is a disaggregated decode server, which cannot recompute a hit."""
        return bool(runtime_context.get_disagg().disaggregation_mode == "decode")

    @contextmanager
    def working_for(self, tenant: str | None) -> Iterator[None]:
        """Attribute this thread's lookups, loads and stores, and the result of `last_hit`, to a tenant."""
        self._thread.tenant = tenant
        try:
            yield
        finally:
            self._thread.tenant = None

    @contextmanager
    def looking_up(self, handle: Hashable) -> Iterator[None]:
        """Attribute this thread's lookups to a request, which `Turns.fall_back` may have limited."""
        self._thread.only_pages = self.turns.only_pages(handle)
        try:
            yield
        finally:
            self._thread.only_pages = None

    def last_hit(self, tokens: int) -> Prefetch:
        """Return a `Prefetch` of `tokens` tokens on the cards of the calling thread's last lookup."""
        thread = self._thread
        return Prefetch(tokens, thread.card, local_prefixes=thread.local_prefixes, tenant=thread.tenant)

    def note_hit(self, handle: Hashable, start: int) -> None:
        """Tell `prompts` the sources of the calling thread's last lookup, which began at token `start`."""
        if self.prompts:
            memory_end, own_end = (
                start + pages * self._pools[_KV].page_size for pages in self._thread.near_pages
            )
            self.prompts.note_hit(handle, memory_end, own_end)

    def plan_load(
        self,
        prefetch: Prefetch,
        pages: Sequence[str],
        start: int,
        pools: Sequence[str],
        *,
        is_divisible: bool,
        is_forced: bool = False,
    ) -> PlannedLoad:
        """Describe the load of a hit, without any I/O.

        Args:
            prefetch: The result of the lookup.
            pages: The hashes of the pages to load.
            start: The position of the first page's first token in the prompt.
            pools: The pools into which every page of the hit is loaded.
            is_divisible: The engine can use a partially loaded hit.
            is_forced: Load the hit even if recomputing it would be faster.
        """
        page_bytes = sum(self._pools[name].page_bytes for name in pools)
        page_size = self._pools[_KV].page_size
        span = range(start, start + len(pages) * page_size)
        may_decline = not (is_forced or self._options.always_load or self.is_decode_server)
        counts = prefetch.count_pages(pages) or {prefetch.card: 0}
        *nearer, last = (
            self._store.create_load(card, count * page_bytes, count * page_size)
            for card, count in counts.items()
        )
        return PlannedLoad(last, span, is_divisible, may_decline, tuple(nearer))

    @contextmanager
    def loading(
        self,
        prefetch: Prefetch,
        pools: Sequence[str],
        *,
        will_store: bool = False,
        on_local_prefix: Callable[[], None] | None = None,
    ) -> Iterator[None]:
        """Attribute this thread's loads of `pools` to a started prefetch, and end the prefetch on exit.

        With `will_store`, the gateway keeps no copy of a peer's pages, because SGLang will store them later.
        `on_local_prefix` is called when a pool's local prefix has arrived, before the next card is read.
        """
        self._thread.prefetch = prefetch
        self._thread.planned_pools = pools
        self._thread.will_store = will_store
        self._thread.on_local_prefix = on_local_prefix
        try:
            with self.working_for(prefetch.tenant):
                yield
        finally:
            self._thread.prefetch = None
            self._thread.planned_pools = ()
            self.prefetcher.end(prefetch)
            self._metrics.export()

    def begin_store(self, *, is_repeat: bool) -> None:
        """Tell the backend whether this thread's next node is an ancestor that SGLang stores again."""
        self._thread.is_repeat = is_repeat
        self._thread.has_reached_gap &= is_repeat

    def take_gap(self) -> bool:
        """Return True if, since the last call, this thread stored pages whose prefix is not on the card."""
        found_gap = self._thread.found_gap
        self._thread.found_gap = False
        return found_gap

    def count_restored_tokens(self, handle: Hashable, tokens: int) -> None:
        """Count the loaded tokens that a request uses. All of its ranks call this, and the first reports."""
        if self._is_first_rank:
            self._store.for_tenant(self.tenants.of_prefetch(handle)).client.count_restored_tokens(tokens)

    def _count_miss(self, miss: Miss) -> None:
        pages = miss.tokens // self._pools[_KV].page_size
        if not pages:
            return
        self._metrics.count_abandoned(miss.reason, pages)
        keys = pages * len(self._pools[_KV].parts)
        client = self._store.for_tenant(miss.tenant).client
        if miss.load_miss:
            client.count_misses(miss.load_miss, keys)
        else:
            client.count_skipped_lookup(keys)

    def _hashes(self, page_hashes: Sequence[str]) -> list[bytes]:
        """Prefix each page hash with the fingerprint of the model and its weights.

        The result is the same for all ranks and pools, and is empty while the weights are unknown.
        """
        weights = weight_tagger.identity()
        if weights is None:
            return []
        root = fingerprint([SGLANG_KEY_VERSION, self._fingerprint, weights])
        return [root + page.encode() for page in page_hashes]

    def _cache_keys(self, pool: str, hashes: Sequence[bytes]) -> list[bytes]:
        return [part_key(page, part) for page in hashes for part in self._pools[pool].parts]

    def _transfer_all(
        self, direction: Direction, transfers: list[PoolTransfer], prefix: Sequence[str]
    ) -> dict[str, list[bool]]:
        deadline = time.monotonic() + _MAX_CALL_SECONDS
        results: dict[str, list[bool]] = {}
        for transfer in transfers:
            flags = results.setdefault(transfer.name, [])
            if not transfer.keys:
                continue
            done, outcome = self._transfer(direction, transfer, prefix, deadline)
            missed = len(transfer.keys) - done
            flags += [True] * done + [False] * missed
            if outcome is not Outcome.SHED:
                self._store.stats.record(f"{direction}_failed_blocks", missed)
            elif direction == "store":
                self._store.stats.record("store_dropped_blocks", missed)
        self._metrics.export()
        return results

    def _transfer(
        self, direction: Direction, transfer: PoolTransfer, prefix: Sequence[str], deadline: float
    ) -> tuple[int, Outcome]:
        """Move one pool's pages in batches. Return the number of leading pages moved, and the outcome."""
        hashes, positions = self._locate_keys(transfer, prefix)
        if not hashes:
            return 0, Outcome.SHED
        prefetch = self._planned_prefetch(transfer) if direction == "load" else None
        done = 0
        slots = transfer.host_indices.reshape(len(positions), self._pools[transfer.name].page_size)
        batch_pages = self._batch_pages(transfer.name)
        move = self._load_batch if direction == "load" else self._store_batch
        counts = list(prefetch.count_pages(transfer.keys).values()) if prefetch else [len(transfer.keys)]
        prefix_ends = list(accumulate(counts[:-1]))
        for batch in (batch for on_card in slots.split(counts) for batch in on_card.split(batch_pages)):
            may_start = self.prefetcher.wait_for_turn(prefetch) if prefetch else time.monotonic() < deadline
            if not may_start:
                return done, Outcome.SHED
            wanted = positions[done : done + len(batch)]
            succeeded, outcome = self._move_batch(direction, move, transfer, hashes, wanted, batch)
            done += succeeded
            if succeeded < len(batch):
                return done, outcome
            if done in prefix_ends and self._thread.on_local_prefix:
                self._thread.on_local_prefix()
        return done, Outcome.COMPLETE

    def _locate_keys(self, transfer: PoolTransfer, prefix: Sequence[str]) -> tuple[list[bytes], list[int]]:
        """Return the `_hashes` of a prompt up to a transfer's end, and the positions of its keys in them."""
        # Remove duplicates, because with the hit policy BLOCK_GROUPS some keys are also in the prefix.
        positions = {key: index for index, key in enumerate(dict.fromkeys([*prefix, *transfer.keys]))}
        return self._hashes(list(positions)), [positions[key] for key in transfer.keys]

    def _batch_pages(self, pool: str) -> int:
        guard = self._guards.get(pool)
        return guard.batch_pages if guard else int(hicache.STORAGE_BATCH_SIZE)

    def _move_batch(
        self,
        direction: Direction,
        move: _Move,
        transfer: PoolTransfer,
        hashes: list[bytes],
        wanted: list[int],
        slots: torch.Tensor,
    ) -> tuple[int, Outcome]:
        """Move the pages at the positions `wanted`, without a copy if the pool's `PageGuard` allows that."""
        pages = self._pools[transfer.name]
        guard = self._guards.get(transfer.name)
        values = pages.values(slots.flatten())
        # These pages need no guard, because the client copies them and the gateway never accesses them.
        if not guard or not pages.contiguous:
            return move(transfer, hashes, wanted, values)
        if not guard.acquire(direction, len(wanted)):
            copy = self._load_copies if direction == "load" else self._store_copies
            return copy(move, transfer, hashes, wanted, values)
        succeeded = 0
        try:
            succeeded, outcome = move(transfer, hashes, wanted, values)
        finally:
            failed = pages.values_by_page(slots) if succeeded < len(wanted) else {}
            guard.release(direction, len(wanted), failed, self._store)
        return succeeded, outcome

    def _planned_prefetch(self, transfer: PoolTransfer) -> Prefetch | None:
        return self._thread.prefetch if transfer.name in self._thread.planned_pools else None

    def _load_batch(
        self, transfer: PoolTransfer, hashes: list[bytes], wanted: list[int], values: list[Block]
    ) -> tuple[int, Outcome]:
        prefetch = self._planned_prefetch(transfer)
        if prefetch and prefetch.load:
            card = prefetch.card_of(transfer.keys[wanted[0]])
            load = next((each for each in prefetch.load.nearer if each.card == card), prefetch.load.transfer)
        else:
            # Sliding windows and recurrent states load after the KV pages. Their loads are never declined,
            # because the KV pages would be useless without them.
            card = self._thread.prefetch.card if self._thread.prefetch else 0
            tokens = len(wanted) * self._pools[_KV].page_size
            load = self._store.create_load(card, sum(map(block_size, values)), tokens)
        keys = self._cache_keys(transfer.name, [hashes[position] for position in wanted])
        will_store = prefetch is not None and self._thread.will_store
        store = self._store.for_tenant(self._thread.tenant)
        arrived = store.run(store.load(load, keys, values, keep_copy=not will_store))
        self.prefetcher.review()
        return arrived // len(self._pools[transfer.name].parts), load.outcome or Outcome.FAILED

    def _store_batch(
        self, transfer: PoolTransfer, hashes: list[bytes], wanted: list[int], values: list[Block]
    ) -> tuple[int, Outcome]:
        kept = self._count_kept_pages(transfer, hashes, wanted)
        parts = {name: Part() for pool in self._pools.values() for name in pool.parts}
        parts.update(self._parts(transfer, wanted[kept:], values[kept * len(values) // len(wanted) :]))
        store = self._store.for_tenant(self._thread.tenant)
        result = store.run(store.store_parts(hashes, parts, allow_gaps=True))
        if result.behind_gap and transfer.hit_policy == PoolHitPolicy.ALL_PAGES:
            self._thread.found_gap = True
        return sum(position < result.end for position in wanted), result.outcome

    def _count_kept_pages(self, transfer: PoolTransfer, hashes: list[bytes], wanted: list[int]) -> int:
        """Return the number of a batch's leading pages that must not be sent, so that they keep their age.

        These are the pages of a repeated store before the gap, which SGLang may merely have loaded.
        """
        thread = self._thread
        thread.has_reached_gap &= wanted[0] != 0
        if not thread.is_repeat or thread.has_reached_gap or not self._store.client.has_max_age:
            return 0
        keys = self._cache_keys(transfer.name, [hashes[position] for position in wanted])
        store = self._store.for_tenant(thread.tenant)
        reply = store.run(store.exists(keys, math.inf))
        kept = sum(takewhile(bool, reply.own_keys or reply.value)) // len(self._pools[transfer.name].parts)
        thread.has_reached_gap = kept < len(wanted) and transfer.hit_policy == PoolHitPolicy.ALL_PAGES
        return kept

    def _parts(self, transfer: PoolTransfer, wanted: list[int], values: list[Block]) -> dict[bytes, Part]:
        names = self._pools[transfer.name].parts
        trailing = transfer.hit_policy == PoolHitPolicy.TRAILING_PAGES
        return {
            name: Part(dict(zip(wanted, values[index :: len(names)], strict=True)), trailing=trailing)
            for index, name in enumerate(names)
        }

    def _load_copies(
        self, move: _Move, transfer: PoolTransfer, hashes: list[bytes], wanted: list[int], values: list[Block]
    ) -> tuple[int, Outcome]:
        """Load a batch through a temporary copy, so that the gateway cannot write to the pages later."""
        copies = [memoryview(bytearray(block_size(value))) for value in values]
        arrived, outcome = move(transfer, hashes, wanted, [*copies])
        count = arrived * len(self._pools[transfer.name].parts)
        for value, copy in zip(values[:count], copies, strict=False):
            assert isinstance(value, memoryview)  # `_move_batch` passes only contiguous pages.
            value.cast("B")[:] = copy
        return arrived, outcome

    def _store_copies(
        self, move: _Move, transfer: PoolTransfer, hashes: list[bytes], wanted: list[int], values: list[Block]
    ) -> tuple[int, Outcome]:
        """Store a batch through a temporary copy, so that the gateway cannot read the pages later."""
        copies: list[Block] = []
        for value in values:
            assert isinstance(value, memoryview)  # `_move_batch` passes only contiguous pages.
            copies.append(memoryview(bytes(value)))
        return move(transfer, hashes, wanted, copies)

    def _legacy_call(self, *args: object, **kwargs: object) -> NoReturn:
        raise NotImplementedError(_NEEDS_V1)

    # These methods are abstract in the base class, but SGLang does not call them when interface_v1 is set.
    get = set = batch_get = batch_set = _legacy_call
