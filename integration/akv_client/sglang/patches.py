"""Every function of SGLang that akv replaces. The list must not grow: to add a patch, remove another."""

from akv_client.compat.hooks import Patch

_CONTROLLER = "sglang.srt.mem_cache.hybrid_cache.hybrid_cache_controller:HybridCacheController"
_HOST_POOL = "sglang.srt.mem_cache.pool_host.base:HostKVCache"
_LOADER = "sglang.srt.model_loader.loader:DefaultModelLoader"
_SCHEDULER = "sglang.srt.managers.scheduler:Scheduler"
_STREAMER = "sglang.srt.managers.scheduler_components.output_streamer:SchedulerOutputStreamer"
_TREE = "sglang.srt.mem_cache.unified_radix_cache:UnifiedRadixCache"

# Patches that track the weights

CHOOSE_FILES = Patch(
    _LOADER,
    "_prepare_weights",
    reason="Only this function knows the checkpoint's files after their download and before they are read.",
)
LOAD_WEIGHTS = Patch(
    _LOADER,
    "load_weights_only",
    reason="This call shows where the checkpoint's data goes. Afterwards, kernels may hide the weights.",
)
PROCESS_REQUESTS = Patch(
    _SCHEDULER,
    "process_input_requests",
    reason="SGLang does not notify a backend of weight updates, adapter updates or waiting requests.",
)
END_PIPELINE_STEP = Patch(
    _SCHEDULER,
    "_pp_finish_flush",
    reason="Only here can pipeline stages exchange checksums, because no stage waits for an earlier one.",
)
ENQUEUE = Patch(
    _SCHEDULER,
    "_add_request_to_queue",
    reason="A new or retracted request needs the tag of the current weights before its lookup.",
)

# Patches for loads and misses

END_STEP = Patch(
    _SCHEDULER,
    "process_batch_result",
    reason="The choice between loading and recomputing needs the duration and the spans of each prefill.",
)
PREFETCH = Patch(
    _TREE,
    "prefetch_from_storage",
    reason="The rate limit skips lookups silently, and a verification request's lookup must be redirected.",
)
POLL_PREFETCH = Patch(
    _TREE,
    "check_prefetch_progress",
    reason="A request needs a current lookup at its turn, and a verification request must wait for its hit.",
)
LOOK_UP = Patch(
    _CONTROLLER,
    "_storage_hit_query",
    reason="A load needs the card that its lookup found, and SGLang omits the lookup of a repeated load.",
)
START_THREADS = Patch(
    _CONTROLLER,
    "_start_storage_worker_threads",
    reason="The ranks must reduce the acks of concurrent loads in one order, which needs another queue.",
)
RUN_LOADS = Patch(
    _CONTROLLER,
    "prefetch_io_aux_func",
    reason="SGLang runs one load at a time, so a slow card would delay the hits of all other cards.",
)
ABANDON_TOKENS = Patch(
    _TREE,
    "_resolve_storage_prefetch_tokens",
    reason="SGLang does not notify a backend when it abandons part of a hit.",
)
SETTLE_HIT = Patch(
    _TREE,
    "_finish_storage_prefetch",
    reason="SGLang does not report to a backend how much of a hit the request has used.",
)
FINISH_REQUEST = Patch(
    _TREE,
    "finish",
    reason="SGLang does not settle the hit of an aborted request.",
)

# Patches for stores

STORE_NODE = Patch(
    _CONTROLLER,
    "_page_backup",
    reason="A rank has no other way to tell all ranks that the cards lack a prompt's earlier pages.",
)
FINISH_STORE = Patch(
    _TREE,
    "_finish_backup_ack",
    reason="SGLang offers a page only once, so a page that the cards have lost would never be stored again.",
)

# Patches that only `akv verify` needs

DESCRIBE_HIT = Patch(
    _STREAMER,
    "get_cached_tokens_details",
    reason="A backend has no field in the response for a verification report.",
)

# Patches that apply only to the host pools that the gateway accesses directly

ALLOCATE_PAGES = Patch(
    _HOST_POOL,
    "alloc",
    reason="SGLang frees the pages of a failed transfer at once, although the gateway may still access them.",
)
CLEAR_POOL = Patch(
    _HOST_POOL,
    "clear",
    reason="A flush also frees the spare pages that replace busy ones.",
)
