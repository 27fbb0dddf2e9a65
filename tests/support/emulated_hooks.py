"""Setup functions that observe or adjust an emulated engine's connector. They run in its process."""

from __future__ import annotations

import sys
from collections import Counter, defaultdict
from collections.abc import Callable
from functools import partial
from types import FrameType
from typing import Any
from unittest.mock import patch

from akv_client.compat.hooks import wrap
from akv_client.transfer.tasks import next_poll
from akv_client.vllm.restore.loads import Loads
from akv_client.vllm.restore.planner import RestorePlanner
from akv_client.vllm.staging.host_buffers import Buffers
from akv_client.vllm.staging.jobs import Batch, Job
from akv_client.vllm.staging.load_pipeline import Load, LoadPipeline
from akv_client.vllm.stores import Stores
from vllm.config import VllmConfig
from vllm.distributed.kv_transfer.kv_connector.v1.offloading_connector import OffloadingConnector
from vllm.v1.core.sched.scheduler import Scheduler
from vllm.v1.core.single_type_kv_cache_manager import FullAttentionManager
from vllm.v1.request import Request

from bench.vllm.emulated.layouts import DENSE
from bench.vllm.emulated.worker import Worker

_MIN_SCAN_LINES = 100


def log_checkpoints() -> None:
    """Log the position of each checkpoint that the workers are told to store."""

    def take_and_log(take: Callable[[Stores], list[Job]], stores: Stores) -> list[Job]:
        jobs = take(stores)
        for job in jobs:
            span = job.extents[-1].span
            if job.geometry.groups[span.group].is_trailing:
                print(f"checkpoint at {span.end}")
        return jobs

    wrap(Stores, "take_jobs", take_and_log)


def let_slow_machines_keep_up() -> None:
    """Let the engine wait longer for stores, so that a stalled machine does not look like a slow card."""
    patch("akv_client.vllm.stores._MAX_CREDIT_SECONDS", 60).start()


def keep_hashes_in_the_tier() -> None:
    """Make vLLM's CPU tier keep the block hashes of a request's first lookup, as any connector may."""

    def look_up(
        original: Callable[..., object], tier: OffloadingConnector, request: Request, at: int
    ) -> object:
        # Copy the list, so that later changes do not reach the list that the tier already holds.
        request.block_hashes = list(request.block_hashes)
        return original(tier, request, at)

    wrap(OffloadingConnector, "get_num_new_matched_tokens", look_up)


def announce_few_chunks() -> None:
    """Limit the chunks that are announced to routers to six of one block each."""
    patch("akv_client.vllm.events.MAX_ANNOUNCED_TOKENS", 6 * DENSE.block_size).start()


def fail_last_batch_last() -> None:
    """Let the last batch of an engine's only load fail, after the ranks have copied all other batches."""
    finished: list[Batch] = []
    failing: list[Batch] = []

    async def run_batch(
        run: Callable[..., Any],
        pipeline: LoadPipeline,
        load: Load,
        transfer: object,
        batch: Batch,
        *rest: object,
    ) -> None:
        *earlier, last = load.readers
        if batch is last:
            while len(finished) < len(earlier):
                await next_poll()
            failing.append(batch)
        await run(pipeline, load, transfer, batch, *rest)
        finished.append(batch)

    async def copy(original: Callable[..., Any], buffers: Buffers, batch: Batch, *rest: object) -> bool:
        return not any(batch is each for each in failing) and await original(buffers, batch, *rest)

    wrap(LoadPipeline, "_run_batch", run_batch)
    wrap(Buffers, "copy", copy)


def spread_over_two_nodes(second_socket: str) -> None:
    """Put the second half of the workers on another node, whose gateway listens on `second_socket`."""

    def create(
        original: Callable[..., None], worker: Worker, config: VllmConfig, rank: int, *args: object
    ) -> None:
        if rank >= config.parallel_config.world_size // 2:
            assert config.kv_transfer_config is not None
            config.parallel_config.node_rank = 1
            config.kv_transfer_config.kv_connector_extra_config["socket"] = second_socket
        original(worker, config, rank, *args)

    wrap(Worker, "__init__", create)


def use_unknown_manager(is_cacheable: bool) -> None:
    """Manage full attention with a subclass of vLLM's manager, as a plugin or a later release might."""

    class PluginManager(FullAttentionManager):  # type: ignore[misc, unused-ignore]
        @classmethod
        def prefix_cacheable(cls, config: object) -> bool:
            return is_cacheable

    patch.object(FullAttentionManager, "layer_config", PluginManager.layer_config).start()


def log_lines_per_step() -> None:
    """Log how many lines of the connector each scheduler step executes, as a measure of its work.

    The scans, with which a decision about one hit considers the other requests, are logged apart. Their sum
    depends on timing: on the number of loads in flight, and on whether the cards' rates have been measured.
    """
    events: Counter[str] = Counter()
    scans: dict[str, list[int]] = defaultdict(list)

    def count_scan(name: str, scan: Callable[..., object], *arguments: object) -> object:
        before = events["line"]
        result = scan(*arguments)
        if events["line"] - before >= _MIN_SCAN_LINES:
            scans[name].append(events["line"] - before)
            events["line"] = before
        return result

    def count_lines(schedule: Callable[..., object], *arguments: object, **options: object) -> object:
        events.clear()
        scans.clear()

        def trace(frame: FrameType, event: str, _argument: object) -> Any:
            events[event] += 1
            return trace if "akv_client" in frame.f_code.co_filename else None

        sys.settrace(trace)
        try:
            return schedule(*arguments, **options)
        finally:
            sys.settrace(None)
            print(f"lines in step: {events['line']}", flush=True)
            for name, lines in scans.items():
                print(f"scans in step: {len(lines)} of at most {max(lines)} lines in {name}", flush=True)

    for owner, name in ((RestorePlanner, "evaluate"), (RestorePlanner, "is_due"), (Loads, "is_being_loaded")):
        wrap(owner, name, partial(count_scan, name))
    wrap(Scheduler, "schedule", count_lines)
