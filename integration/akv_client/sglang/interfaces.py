"""The interfaces that akv needs from a build of SGLang.

A missing import fails at startup, and needs no entry here. The list has the patched functions, the attributes
that akv first reads while it serves, and the parts of the backend's interface whose absence raises no error.
"""

from akv_client.compat.builds import members, patched_functions
from akv_client.sglang import patches

_CONTROLLER = patches.RUN_LOADS.owner
_OPERATION = "sglang.srt.mem_cache.hybrid_cache.hybrid_cache_controller:PrefetchOperation"
_REQUEST = "sglang.srt.managers.req:Req"
_SCHEDULER = patches.PROCESS_REQUESTS.owner
_STORAGE = "sglang.srt.mem_cache.hicache_storage"
_TREE = patches.PREFETCH.owner

INTERFACES = [
    *patched_functions(patches),
    *members(f"{_STORAGE}:HiCacheStorage", "rank_keyed_mha_drafts", "register_mem_host_pool_v2"),
    *members(f"{_STORAGE}:HiCacheStorage", "batch_get_v1", "batch_set_v1"),
    *members(f"{_STORAGE}:HiCacheStorage", "batch_exists_v2", "batch_get_v2", "batch_set_v2"),
    *members(f"{_STORAGE}:PoolHitPolicy", "TRAILING_PAGES", "BLOCK_GROUPS"),
    f"{_STORAGE}:PoolTransfer.block_pages",
    f"{_STORAGE}:PoolTransferResult.restorable_prefix_pages",
    *members(_CONTROLLER, "_io_thread_should_run", "_page_transfer", "prefetch_buffer", "storage_stop_event"),
    *members(_CONTROLLER, "prefetch_completion_sync_groups", "prefetch_sync_queue"),
    *members(_SCHEDULER, "chunked_reqs", "request_lists", "running_reqs", "total_prefill_busy_us"),
    *members(_SCHEDULER, "send_control_output", "wait_for_launched_forward", "weight_updater"),
    *members(_TREE, "buffer_pipeline", "ongoing_backup", "ongoing_prefetch", "ongoing_write_through"),
    *members(_TREE, "prefetch_outcome_stats_snapshot", "queued_backups", "write_backup_storage"),
    *members(_TREE, "_storage_prefetch_wait", "staged_storage_prefix_end", "storage_prefetch_retries"),
    *members(_CONTROLLER, "pp_prefetch_command_group", "prefetch_capacity_limit", "prefetch_rate_limited"),
    *members(_OPERATION, "completed_tokens", "deadline_expired"),
    *members(_REQUEST, "cached_tokens_device", "cached_tokens_host", "cached_tokens_storage"),
    f"{_REQUEST}._user_cache_salt",
    f"{_SCHEDULER}._prefetch_kvcache",
    f"{_STORAGE}:HiCacheStorage.requires_rank_local_backup",
]
