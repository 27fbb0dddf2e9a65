"""Hooks into SGLang's scheduler and hierarchical cache, which add features that its storage interface lacks.

SGLang passes only batches of pages to a backend. It does not report the engine's workload or abandoned hits,
runs one load at a time, and tries to store each page only once. `patches.py` lists the replaced
functions. While a backend other than akv is attached, the hooks only keep tagging each request with the
identity of its weights (see `tags.py`).
"""

from __future__ import annotations

import logging
import threading
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import suppress
from functools import cache
from queue import Empty
from typing import Any

from sglang.srt.managers.cache_controller import PrefetchAck
from sglang.srt.managers.io_struct import (
    AttachHiCacheStorageReqInput,
    AttachHiCacheStorageReqOutput,
    ClearHiCacheReqInput,
    ClearHiCacheReqOutput,
)
from sglang.srt.mem_cache.base_prefix_cache import CacheRequestOutcome
from sglang.srt.mem_cache.hicache_storage import PoolName
from torch import distributed

from akv_client.compat.builds import require_interfaces
from akv_client.identity.background import run_in_background
from akv_client.identity.verification import REPORT_KEY
from akv_client.sglang import patches
from akv_client.sglang.interfaces import INTERFACES
from akv_client.sglang.plugin import observe_requests, startup
from akv_client.sglang.refusals import REFUSED_WRITE_POLICY, WRITE_POLICY_FIX
from akv_client.sglang.restore.ack_order import AckOrder, Vote, merge_votes
from akv_client.sglang.restore.prefetch import ABORTED, DEADLINE, SHORT_LOAD, Prefetch, State
from akv_client.sglang.restore.prefetcher import Prefetcher, WaitingRequest
from akv_client.sglang.tags import tag_request
from akv_client.sglang.verification import chain_seed, is_verification
from akv_client.sglang.weights import weight_tagger

# The maximum interval between calls of `Prefetcher.review`, and between the ranks' exchanges of their load
# progress in `_AckQueue`.
_POLL_SECONDS = 0.05
_MAX_LOCAL_PREFIXES = 2  # In the memory tier, and on the server's own card.
_POLICY_REFUSAL = f"akv does not support --hicache-write-policy {REFUSED_WRITE_POLICY}; {WRITE_POLICY_FIX}"
_CLEAR_REFUSAL = (
    "akv: refused to clear the storage backend, because other engines share its namespace; "
    "run `akv namespace clear NAMESPACE` to clear it for all of them"
)

logger = logging.getLogger(__name__)


def _backend(owner: Any) -> Any:
    """Return the `AkvStorage` of a cache controller or a tree cache, or None."""
    backend = getattr(getattr(owner, "cache_controller", owner), "storage_backend", None)
    return backend if isinstance(getattr(backend, "prefetcher", None), Prefetcher) else None


# Hooks that track the engine's requests and steps. They run on the scheduler's thread.


def _find_refusal(request: Any) -> Any:
    """Return the response to a control request that akv refuses, or None for any other request."""
    # The check of the policy in `_start_threads` is not enough: if akv is already attached, SGLang changes
    # the policy without reaching that check.
    is_attach = isinstance(request, AttachHiCacheStorageReqInput)
    if is_attach and request.hicache_write_policy == REFUSED_WRITE_POLICY:
        return AttachHiCacheStorageReqOutput(success=False, message=_POLICY_REFUSAL)
    if isinstance(request, ClearHiCacheReqInput):
        logger.warning(_CLEAR_REFUSAL)  # The response has no field for a reason.
        return ClearHiCacheReqOutput(success=False)
    return None


def _refuse_requests(scheduler: Any, requests: list[Any]) -> list[Any]:
    """Answer the requests that akv refuses, and return the other requests."""
    accepted = []
    for request in requests:
        if (refusal := _find_refusal(request)) is None:
            accepted.append(request)
        else:
            scheduler.send_control_output(refusal, request)
    return accepted


def _process_requests(process: Callable[..., None], scheduler: Any, requests: list[Any]) -> None:
    if _backend(scheduler.tree_cache):
        requests = _refuse_requests(scheduler, requests)
    # With pipeline parallelism, `_end_pipeline_step` exchanges the checksums instead. The exchange is a
    # collective and would deadlock here, because later stages have not yet received these requests.
    is_pipeline = scheduler.pp_group.world_size > 1
    if not is_pipeline:
        weight_tagger.exchange(scheduler)
    for request in requests:
        weight_tagger.invalidate(scheduler, request)
    process(scheduler, requests)
    if not is_pipeline:
        weight_tagger.exchange(scheduler)
    _report_requests(scheduler)


def _end_pipeline_step(finish: Callable[..., None], scheduler: Any) -> None:
    finish(scheduler)
    weight_tagger.exchange(scheduler)


def _enqueue(add: Callable[..., None], scheduler: Any, request: Any, **options: Any) -> None:
    tag_request(scheduler, request, weight_tagger.identities)
    if backend := _backend(scheduler.tree_cache):
        backend.tenants.of_request(request)  # Fix the tenant before the lookup.
        if is_verification(request) and not backend.is_decode_server:
            backend.verification.admit(scheduler, request)
    add(scheduler, request, **options)


def _report_requests(scheduler: Any) -> None:
    if backend := _backend(scheduler.tree_cache):
        backend.tenants.observe_stores(scheduler.tree_cache)
        if backend.prompts:
            report = backend.verification
            backend.prompts.announce(scheduler, report.fingerprint, report.page_bytes[PoolName.KV])
        if not backend.is_decode_server:
            backend.turns.begin_step(scheduler)
        cached = [
            (request, request.storage_prefetch_last_match_len or 0) for request in scheduler.waiting_queue
        ]
        cached += [(request, request.extend_end or 0) for request in scheduler.chunked_reqs]
        waiting = []
        for request, start in cached:
            handle = request.cache_request_handle
            if backend.turns.is_held(handle):  # The prefill of this request cannot overlap with a load.
                continue
            is_prefetching = handle in scheduler.tree_cache.ongoing_prefetch
            waiting.append(WaitingRequest(handle, range(start, request.seqlen), is_prefetching))
        backend.prefetcher.set_requests(waiting, len(scheduler.running_reqs))


def _report_step(process: Callable[..., None], scheduler: Any, batch: Any, result: Any) -> None:
    backend = _backend(scheduler.tree_cache)
    prompts = backend.prompts if backend and batch.forward_mode.is_extend_without_speculative() else None
    if prompts:
        prompts.count(batch)
    busy_before = scheduler.total_prefill_busy_us
    process(scheduler, batch, result)
    seconds = (scheduler.total_prefill_busy_us - busy_before) / 1e6
    if seconds and backend:
        lengths = zip(batch.prefix_lens, batch.extend_lens, strict=True)
        backend.prefetcher.record_step([range(start, start + count) for start, count in lengths], seconds)
    if prompts:
        prompts.flush()


# Hooks that track hits, and SGLang's reasons for abandoning them. All except `_look_up` run on the
# scheduler's thread.


def _may_lack_tag(tree: Any, extra_key: str | None) -> bool:
    """Return True if `_enqueue` may still change the key of a request that is being looked up.

    A pipeline in `buffer_only` mode looks a request up before it is queued. SGLang exits if the request then
    has a hit under another key than its own.
    """
    is_before_enqueue = tree.cache_controller.pp_prefetch_command_group is not None
    return is_before_enqueue and (extra_key is not None or weight_tagger.identities.weights != "")


def _prefetch(
    prefetch: Callable[..., Any],
    tree: Any,
    handle: Any,
    node: Any,
    tokens: Any,
    last_hash: str | None = None,
    *rest: Any,
    **options: Any,
) -> Any:
    """Start a prefetch. If SGLang's rate limit skips the lookup, record the skip.

    A verification request looks up its pages under `VerificationSalt.for_cards` instead of its own salt.
    """
    backend = _backend(tree)
    if not backend:
        return prefetch(tree, handle, node, tokens, last_hash, *rest, **options)
    tenant = backend.tenants.of_key(options.get("cache_salt"), options.get("request_cache_salt"))
    backend.tenants.note_prefetch(handle, tenant)
    if last_hash is None:
        last_hash = chain_seed(options.get("extra_key"), options.get("cache_salt"))
    if backend.is_decode_server:
        return prefetch(tree, handle, node, tokens, last_hash, *rest, **options)
    if _may_lack_tag(tree, options.get("extra_key")):
        return None
    skipped_before = tree.prefetch_outcome_stats_snapshot()["declined_rate_limited"]
    result = prefetch(tree, handle, node, tokens, last_hash, *rest, **options)
    if tree.prefetch_outcome_stats_snapshot()["declined_rate_limited"] > skipped_before:
        # The skip is counted as a miss when the request is admitted, unless a later lookup replaces it.
        skipped = Prefetch(len(tokens), state=State.SKIPPED, tenant=tenant)
        backend.prefetcher.add(handle, skipped)
        backend.verification.note_prefetch(options.get("cache_salt"), skipped)
    return result


def _look_up(query: Callable[..., tuple[list[str], int]], controller: Any, operation: Any) -> Any:
    if not (backend := _backend(controller)):
        return query(controller, operation)
    with backend.working_for(_find_tenant(backend, operation)):
        return _look_up_in_akv(query, backend, controller, operation)


def _find_tenant(backend: Any, operation: Any) -> str | None:
    salts = (getattr(operation.token_ids, name, None) for name in ("cache_salt", "request_cache_salt"))
    tenant: str | None = backend.tenants.of_key(*salts)
    return tenant


def _look_up_in_akv(
    query: Callable[..., tuple[list[str], int]], backend: Any, controller: Any, operation: Any
) -> tuple[list[str], int]:
    # A decode server cannot recompute a hit, which it has already reported to its prefill server. So record
    # only the hit's card, and track no misses.
    if backend.is_decode_server:
        hashes, tokens = query(controller, operation)
        if operation.assume_stored:
            backend.batch_exists(hashes[-1:])  # SGLang skipped the lookup, but the load needs the card's id.
        operation.akv_prefetch = backend.last_hit(0)
        return hashes, tokens
    # Force a lookup, because only a lookup returns the card's id and makes the gateway count the hit.
    operation.assume_stored = False
    with backend.looking_up(operation.handle):
        hashes, tokens = query(controller, operation)
    operation.akv_prefetch = backend.last_hit(tokens)
    backend.prefetcher.add(operation.handle, operation.akv_prefetch)
    if tokens and not operation.is_terminated():
        backend.note_hit(operation.handle, operation.storage_start)
    backend.verification.note_prefetch(
        getattr(operation.token_ids, "cache_salt", None), operation.akv_prefetch
    )
    # Close the accounting of an empty or terminated lookup now, because SGLang may call no further hook.
    if not tokens or operation.is_terminated():
        backend.prefetcher.settle(operation.handle, 0, DEADLINE)
    return hashes, tokens


def _poll_prefetch(poll: Callable[..., bool], tree: Any, handle: Any) -> bool:
    """Return True if a queued request may run, which needs a current lookup and no load in progress.

    A verification request waits for its hit under any prefetch policy. SGLang starts the prefetch timeout in
    `poll`, so skipping that call disables the timeout. The wait is bounded nevertheless, because akv aborts a
    load whose card stalls.
    """
    if not (backend := _backend(tree)):
        return poll(tree, handle)
    entry = tree.ongoing_prefetch.get(handle)
    is_running = entry is not None and not entry.operation.is_terminated()
    must_wait = is_running and is_verification(entry.operation.token_ids)
    has_ended = not must_wait and poll(tree, handle)
    may_run: bool = backend.turns.poll(handle)
    return has_ended and may_run


def _cause(tree: Any, handle: Any, reason: str | None) -> str | None:
    """Return the reason for a miss, or DEADLINE if SGLang terminated the load.

    SGLang reports no distinct reason when its `best_effort` prefetch policy terminates a load.
    """
    entry = tree.ongoing_prefetch.get(handle)
    is_cut = entry is not None and entry.operation.is_terminated()
    return DEADLINE if is_cut and reason in (SHORT_LOAD, "dropped") else reason


def _abandon(resolve: Callable[..., None], tree: Any, handle: Any, tokens: int, reason: Any = None) -> None:
    if reason and (backend := _backend(tree)):
        backend.prefetcher.abandon(handle, tokens, _cause(tree, handle, reason))
    resolve(tree, handle, tokens, reason)


def _is_divisible(operation: Any) -> bool:
    """Return False if a load has a window or a recurrent state, without which SGLang discards its pages."""
    return all(other.indices_from_pool == PoolName.KV for other in operation.pool_transfers or ())


def _settle(finish: Callable[..., None], tree: Any, handle: Any, fulfilled_tokens: int, reason: Any) -> None:
    if backend := _backend(tree):
        backend.prefetcher.settle(handle, fulfilled_tokens, _cause(tree, handle, reason))
        backend.count_restored_tokens(handle, fulfilled_tokens)
        entry = tree.ongoing_prefetch.get(handle)
        if entry and reason in (SHORT_LOAD, DEADLINE) and not _is_divisible(entry.operation):
            prefetch = getattr(entry.operation, "akv_prefetch", Prefetch(0))
            backend.turns.fall_back(handle, prefetch.fallback_pages)
    finish(tree, handle, fulfilled_tokens, reason)


def _finish_request(finish: Callable[..., None], tree: Any, handle: Any, outcome: Any) -> None:
    if backend := _backend(tree):
        backend.prefetcher.settle(handle, 0, None if outcome == CacheRequestOutcome.SUCCESS else ABORTED)
        if backend.prompts:
            backend.prompts.forget(handle)
    finish(tree, handle, outcome)


# Hooks that run several loads concurrently.


class _AckQueue:
    """Replaces the queue between SGLang's loads and the thread that all-reduces their acknowledgements.

    The ranks exchange their progress (a "vote": see `ack_order`) inside `get`, so that these exchanges and
    SGLang's own collectives run in order on the same thread.

    SGLang acknowledges whole batches of 128 pages, and discards unacknowledged pages at its prefetch timeout.
    So that a slow card does not cost the local prefixes, each load has additional acks for them. All ranks
    must send the same number of acks, so a rank with fewer local prefixes repeats an ack.
    """

    def __init__(self, prefetcher: Prefetcher, groups: Sequence[Any]) -> None:
        self.queue: deque[Any] = deque()
        self._prefetcher = prefetcher
        self._groups = groups
        self._changed = threading.Condition()
        self._order: AckOrder[Prefetch, Any] = AckOrder()
        self._acked_tokens: dict[Prefetch, int] = {}
        self._additional_acks: dict[Prefetch, int] = {}

    def open(self, prefetch: Prefetch) -> None:
        with self._changed:
            self._order.open(prefetch)
            self._acked_tokens[prefetch] = 0
            self._additional_acks[prefetch] = _MAX_LOCAL_PREFIXES

    def put_additional(self, operation: Any, tokens: int, keep: int = 0) -> None:
        """Acknowledge the first `tokens` tokens of a load, with all but `keep` of its additional acks."""
        while self._additional_acks[operation.akv_prefetch] > keep:
            self._additional_acks[operation.akv_prefetch] -= 1
            self.put(PrefetchAck(rid=operation.request_id, operation=operation, completed_tokens=tokens))

    def put(self, ack: Any) -> None:
        prefetch = ack.operation.akv_prefetch
        if ack.completed_tokens is None:  # All batches have been acknowledged.
            self.put_additional(ack.operation, 0)
        else:
            # SGLang asserts that a load's acks never decrease.
            ack.completed_tokens = max(ack.completed_tokens, self._acked_tokens[prefetch])
            self._acked_tokens[prefetch] = ack.completed_tokens
        if ack.completed_req:
            del self._acked_tokens[prefetch]
            del self._additional_acks[prefetch]
        with self._changed:
            self._order.add(prefetch, ack, prefetch.stop, is_last=bool(ack.completed_req))
            self._changed.notify()

    def put_nowait(self, _wakeup: None) -> None:
        """Ignore SGLang's wake-up call, because `get` returns after a short timeout anyway."""

    def empty(self) -> bool:
        with self._changed:
            return not self.queue and not self._order.has_open_loads

    def get(self, **_options: object) -> Any:
        """Return the next ack that all ranks have, or None after a short wait."""
        if not self.queue:
            self._vote()
        return self.queue.popleft() if self.queue else None

    def _vote(self) -> None:
        with self._changed:
            self._changed.wait_for(lambda: self._order.has_acks, _POLL_SECONDS)
            if not self._order.has_open_loads:
                return
            own = self._order.vote()
        merged = own
        for group in self._groups:
            votes: list[Vote] = [{}] * distributed.get_world_size(group)
            distributed.all_gather_object(votes, merged, group=group)
            merged = merge_votes(votes)
        with self._changed:
            is_unchanged = self._order.vote() == own
            acks, stops = self._order.apply(merged)
            self.queue += acks
            if is_unchanged and not acks and self._order.has_acks:  # Another rank is behind.
                self._changed.wait(_POLL_SECONDS / 10)
        for prefetch, stop in stops.items():
            self._prefetcher.limit(prefetch, stop)


def _start_threads(start: Callable[..., None], controller: Any) -> None:
    if backend := _backend(controller):
        # Check the policy here instead of in the backend's constructor, because an attach request can
        # override the server's setting.
        if controller.write_policy == REFUSED_WRITE_POLICY:
            raise ValueError(_POLICY_REFUSAL)  # SGLang closes the backend, and fails the startup or request.
        controller.prefetch_sync_queue = _AckQueue(
            backend.prefetcher, controller.prefetch_completion_sync_groups
        )
    start(controller)


def _run_loads(run_one_by_one: Callable[..., None], controller: Any) -> None:
    """Give each load a thread, so that a slow card delays only its own hits."""
    if not (backend := _backend(controller)):
        run_one_by_one(controller)
        return
    loads: set[Future[None]] = set()
    while controller._io_thread_should_run() or loads:
        # Start all queued loads before the review, whose cost grows with the number of loads.
        with suppress(Empty):
            for _ in range(max(1, controller.prefetch_buffer.qsize())):
                if operation := controller.prefetch_buffer.get(timeout=_POLL_SECONDS):
                    loads.add(_start_load(backend, controller, operation))
        backend.prefetcher.review()
        for load in [load for load in loads if load.done()]:
            loads.remove(load)
            load.result()  # Re-raise a load's exception to stop the rank, since the load's acks are missing.


def _start_load(backend: Any, controller: Any, operation: Any) -> Future[None]:
    if not hasattr(operation, "akv_prefetch"):  # This rank did not run the operation's lookup.
        operation.akv_prefetch = Prefetch(0, tenant=_find_tenant(backend, operation))
    prefetch = operation.akv_prefetch
    transfers = operation.pool_transfers or ()
    pools = [PoolName.KV, *(other.name for other in transfers if other.indices_from_pool == PoolName.KV)]
    load = backend.plan_load(
        prefetch,
        operation.hash_value,
        operation.storage_start,
        pools,
        is_divisible=_is_divisible(operation),
        is_forced=is_verification(operation.token_ids),
    )
    # In `buffer_only` mode, `span` may omit the hit's first pages, because they are already on the device.
    agreed_tokens = max(len(load.span), operation.sidecar_hit_pages * controller.page_size)
    will_store = not backend.is_decode_server and _will_store_hit(controller, operation)

    def is_cancelled() -> bool:
        return bool(operation.is_terminated() or controller.storage_stop_event.is_set())

    def ack_local_prefix() -> None:
        # Other pools load after the whole batch, and a page is usable only if all of its pools have arrived.
        if not transfers:
            later_prefixes = sum(transfer.remaining > 0 for transfer in load.nearer)
            controller.prefetch_sync_queue.put_additional(operation, load.usable_tokens, keep=later_prefixes)

    def run() -> None:
        try:
            with backend.loading(prefetch, pools, will_store=will_store, on_local_prefix=ack_local_prefix):
                controller._page_transfer(operation)
        finally:
            last_ack = PrefetchAck(rid=operation.request_id, operation=operation, completed_req=True)
            controller.prefetch_sync_queue.put(last_ack)

    controller.prefetch_sync_queue.open(prefetch)
    backend.prefetcher.start(prefetch, load, agreed_tokens, is_cancelled)
    return run_in_background(run)


# Hooks that store pages again if they are missing from the cards. SGLang stores a tree node only once, and
# all ranks must store the same nodes. So a rank that finds earlier pages missing signals the other ranks by
# reporting one page fewer than it stored. SGLang takes the minimum of the reports, and each rank then stores
# the node's ancestors again. Without a maximum age, the pages that are on the card are not written.

# The ids of the stores that `_store_ancestors` queued. These stores trigger no further stores, which prevents
# an endless loop.
_repeated_stores: set[int] = set()
# Held while those stores are queued, because SGLang's thread for stores may start one before its id is known.
_queuing_repeats = threading.Lock()


def _will_store_hit(controller: Any, operation: Any) -> bool:
    """Return True if SGLang will store new pages after a hit, so that the hit's pages are their ancestors."""
    has_new_pages = len(operation.token_ids) > len(operation.hash_value) * controller.page_size
    stores_at_once = controller.write_policy == "write_through"
    return bool(has_new_pages and stores_at_once and controller.host_memory_mode == "cache")


def _store_node(store: Callable[..., None], controller: Any, operation: Any) -> None:
    backend = _backend(controller)
    if not backend or backend.is_decode_server:
        store(controller, operation)
        return
    try:
        tenant = backend.tenants.of_store(operation.id)
    except KeyError:  # A tenant's clear would not reach pages that were stored without the tenant.
        logger.warning("akv: dropped a store, because its request is too old or was not reported in time")
        return
    with _queuing_repeats:
        backend.begin_store(is_repeat=operation.id in _repeated_stores)
    with backend.working_for(tenant):
        store(controller, operation)
    # In `buffer_only` mode, the host pool does not keep the earlier pages, so they cannot be stored again.
    if backend.take_gap() and controller.host_memory_mode == "cache":
        one_page_short = (len(operation.hash_value) - 1) * controller.page_size
        operation.completed_tokens = min(operation.completed_tokens, one_page_short)


def _finish_store(finish: Callable[..., None], tree: Any, operation: Any, **report: Any) -> None:
    if operation.id in _repeated_stores:
        _repeated_stores.remove(operation.id)
    elif _backend(tree) and operation.id in tree.ongoing_backup:
        node, _lock = tree.ongoing_backup[operation.id]
        if report["agreed_tokens"] == report["requested_tokens"] - tree.page_size:
            with _queuing_repeats:
                _repeated_stores.update(_store_ancestors(tree, node))
    finish(tree, operation, **report)


def _store_ancestors(tree: Any, node: Any) -> set[int]:
    """Queue the stores of a node's ancestors, first to last, and return their ids."""
    earlier_ids = set(tree.ongoing_backup)
    queued_nodes = {queued for queued, _lock in tree.ongoing_backup.values()}
    ancestors = []
    while not tree.is_root(node := tree.tree_core.get_parent_node_id(node)):
        ancestors.append(node)
    for ancestor in reversed(ancestors):
        if ancestor not in queued_nodes:
            tree.write_backup_storage(ancestor)
    return set(tree.ongoing_backup) - earlier_ids


# The hook for the reports of `akv verify`. It runs on the scheduler's thread.


def _report_verification(describe: Callable[..., Any], streamer: Any, request: Any) -> Any:
    details = describe(streamer, request)
    if hasattr(request, "akv_engine") and (backend := _backend(streamer.tree_cache)):
        report = backend.verification.report(streamer.tree_cache, request)
        return {"device": 0, "host": 0, **(details or {}), REPORT_KEY: report}
    return details


@cache
def install_hooks() -> None:
    """Install all hooks or none. They stay after the backend is detached.

    Raises:
        MissingInterfaceError: This build of SGLang lacks an interface that akv needs.
    """
    require_interfaces("SGLang", INTERFACES)
    observe_requests()
    startup.requests_hook = _process_requests
    patches.END_PIPELINE_STEP.apply(_end_pipeline_step)
    patches.ENQUEUE.apply(_enqueue)
    patches.END_STEP.apply(_report_step)
    patches.PREFETCH.apply(_prefetch)
    patches.LOOK_UP.apply(_look_up)
    patches.START_THREADS.apply(_start_threads)
    patches.RUN_LOADS.apply(_run_loads)
    patches.ABANDON_TOKENS.apply(_abandon)
    patches.SETTLE_HIT.apply(_settle)
    patches.FINISH_REQUEST.apply(_finish_request)
    patches.STORE_NODE.apply(_store_node)
    patches.FINISH_STORE.apply(_finish_store)
    patches.POLL_PREFETCH.apply(_poll_prefetch)
    patches.DESCRIBE_HIT.apply(_report_verification)
