"""The worker side of the connector, which runs the scheduler's jobs and reports their results."""

from __future__ import annotations

import time
from collections.abc import Mapping
from concurrent.futures import wait

import torch
from vllm.config import VllmConfig
from vllm.distributed import get_tp_group
from vllm.logger import init_logger
from vllm.v1.kv_cache_interface import KVCacheConfig

from akv_client.connector_options import STOP_SECONDS, OffloadOptions
from akv_client.identity.keys import fingerprint
from akv_client.identity.survey import survey_worker
from akv_client.transfer.block_store import BlockStore
from akv_client.vllm import compat
from akv_client.vllm.checkpointer import choose_interval
from akv_client.vllm.chunks.geometry import Kind, choose_chunk_tokens, largest_slices, largest_value
from akv_client.vllm.code_identity import describe_code
from akv_client.vllm.layout import (
    can_broadcast,
    describe_worker,
    find_node,
    find_pages,
    find_shard,
    measure_kv,
)
from akv_client.vllm.messages import Handshake, LoadReport, Step, WorkerReport
from akv_client.vllm.staging import broadcaster, copier
from akv_client.vllm.staging.host_buffers import Buffers, Fence, plan_buffers
from akv_client.vllm.staging.jobs import LoadJob
from akv_client.vllm.staging.load_pipeline import Load, LoadPipeline
from akv_client.vllm.staging.store_pipeline import Store, StorePipeline
from akv_client.vllm.support import find_siblings
from akv_client.vllm.weights.monitor import WeightMonitor

logger = init_logger("vllm.akv")


class AkvWorker:
    """Runs the load and store jobs of one worker.

    Call the methods only on the thread that runs the model. The transfers run concurrently on other threads.

    Args:
        store: The connection to the gateway of the worker's node.
        config: The engine's configuration.
        kv_config: The KV cache groups and the device's number of blocks.
        kv_caches: The device's KV tensors by layer name.
        options: The options that only the vLLM connector has.

    Attributes:
        handshake: The worker's message to the scheduler at startup.
    """

    def __init__(
        self,
        store: BlockStore,
        config: VllmConfig,
        kv_config: KVCacheConfig,
        kv_caches: Mapping[str, torch.Tensor],
        options: OffloadOptions,
    ) -> None:
        self._store = store
        self._rank: int = config.parallel_config.rank
        self._tensor_ranks: int = config.parallel_config.tensor_parallel_size
        self._shard = find_shard(config)
        groups = compat.cache_groups(config, kv_config)
        pages = find_pages(config, kv_config, kv_caches)
        block_bytes = {kv_slice: sum(piece.size for piece in pages[kv_slice]) for kv_slice in pages}
        chunk_tokens = choose_chunk_tokens(groups, largest_slices(block_bytes), options.chunk_tokens)
        interval = choose_interval(config, options.checkpoint_interval)
        self._kv_size = measure_kv(config, groups, block_bytes, interval)

        # A recurrent state is one block per hit, which is read sooner than it would be broadcast.
        replicated = [kv_slice for kv_slice in pages if kv_slice.is_replicated]
        has_broadcasts = can_broadcast(config) and any(
            groups[kv_slice.group].kind is not Kind.STATE for kv_slice in replicated
        )
        value_bytes = largest_value(groups, largest_slices(block_bytes), chunk_tokens)
        plan = plan_buffers(int(store.options.staging_bytes), value_bytes, has_broadcasts=has_broadcasts)
        memory = store.client.allocate(plan.number * plan.size).view
        buffers = [memory[start : start + plan.size] for start in range(0, memory.nbytes, plan.size)]
        self._device = next(piece.tensor.device for pieces in pages.values() for piece in pieces)
        self._pinned_bytes = memory.nbytes if copier.pin(memory, self._device) else 0
        logger.info("akv: %d staging buffers of %.2f MiB", plan.number, plan.size / 2**20)

        views = {kv_slice: copier.view_pages(pages[kv_slice], kv_config.num_blocks) for kv_slice in pages}
        to_device = copier.Copier(views, self._device, plan.size, depth=plan.number, to_device=True)
        to_host = copier.Copier(views, self._device, plan.size, depth=plan.number, to_device=False)
        self._broadcaster: broadcaster.Broadcaster | None = None
        if has_broadcasts:
            # The group's own `broadcast` would make PyTorch create a second NCCL communicator.
            communicator = get_tp_group().device_communicator
            assert communicator is not None
            replicated_views = {kv_slice: views[kv_slice] for kv_slice in replicated}
            self._broadcaster = broadcaster.Broadcaster(
                replicated_views, self._device, plan.broadcast_bytes, communicator
            )
        self._load_pipeline = LoadPipeline(Buffers(store, buffers[::2], to_device, block_bytes))
        self._store_pipeline = StorePipeline(Buffers(store, buffers[1::2], to_host, block_bytes))
        self._loads: dict[int, Load] = {}
        self._stores: dict[int, Store] = {}
        self._copying: set[int] = set()  # The jobs that have yet to appear in `WorkerReport.copied`.
        self._broadcasts: dict[int, Fence] = {}  # By job number, the end of a load's queued broadcasts.
        self._invalid_blocks: set[int] = set()
        self._report = WorkerReport()

        code = describe_code(config)
        self._monitor = WeightMonitor(
            config, self._shard.number, store.options, fingerprint(code), options.hash_timeout
        )
        self.handshake = Handshake(
            rank=self._rank,
            node=find_node(config),
            block_bytes=block_bytes,
            chunk_tokens=chunk_tokens,
            description=code | describe_worker(config, kv_config, kv_caches),
            weights=None if self._shard.is_copy else self._monitor.latest,
            siblings=find_siblings(),
            can_broadcast=has_broadcasts,
        )

    def start_jobs(self, step: Step) -> None:
        """Start, broadcast and cancel jobs as `step` specifies. Call before its forward pass is queued.

        The device copies of the new jobs wait for the work that is already queued on the device. That work
        includes the earlier steps, which compute the blocks to store, and any zeroing of the blocks to load.
        The copies do not wait for this step's forward pass.
        """
        if step.loads or step.stores:
            fence = copier.record_fence(self._device)
            for load in step.loads:
                self._start_load(load, fence)
            has_expected_weights = self._monitor.may_store(step.weights)
            slices = step.writers.get(self._rank)
            for job in step.stores:
                if slices and has_expected_weights:
                    self._stores[job.number] = self._store_pipeline.start(job, fence, slices)
                    self._copying.add(job.number)
                else:
                    self._report.copied[job.number] += 1
                    self._end(job.number, succeeded=has_expected_weights)
        for number in step.cancelled & self._loads.keys():
            self._load_pipeline.cancel(self._loads[number])
        for number in step.cancelled & self._stores.keys():
            self._store_pipeline.cancel_once_computed(self._stores[number])
        if self._broadcaster:
            for number in step.broadcasts:
                self._broadcaster.broadcast(self._loads[number].readers)
        if step.broadcasts:
            self._broadcasts |= dict.fromkeys(step.broadcasts, copier.record_fence(self._device))

    def _start_load(self, job: LoadJob, fence: Fence) -> None:
        ranks = self._tensor_ranks if job.is_divided and self._broadcaster else 1
        self._loads[job.number] = self._load_pipeline.start(job, fence, self._rank % ranks, ranks)
        if job.is_divided:
            self._copying.add(job.number)

    def answer(self, step: Step) -> None:
        """Add the `WeightReport`, and the `WorkerInfo` for `akv verify`, to the next report if they are due.

        If the weights may have changed, this method blocks while they are checksummed.
        """
        if not self._shard.is_copy and (report := self._monitor.answer(step.weights)):
            self._report.weights.append(report)
        if step.has_survey:
            self._report.survey.append(survey_worker(self._rank, self._pinned_bytes, self._kv_size))

    def take_ended_loads(self) -> tuple[set[str], set[str]]:
        """Collect the loads that have finished since the previous call, and so no longer access the device.

        Returns:
            The request ids of those loads, and the subset whose whole load failed. If vLLM can use a partial
            load, failures are reported through `take_invalid_blocks` instead.
        """
        ended = set()
        failed = set()
        for load in list(filter(self._has_ended, self._loads.values())):
            del self._loads[load.job.number]
            self._broadcasts.pop(load.job.number, None)
            self._end(load.job.number, succeeded=load.result.result())
            ended.add(load.job.request_id)
            if load.job.geometry.is_divisible:
                self._invalid_blocks.update(load.invalid_blocks)
            elif not load.result.result():
                failed.add(load.job.request_id)
        return ended, failed

    def _has_ended(self, load: Load) -> bool:
        if not load.job.is_divided:
            return load.result.done()
        # Until a load ends, vLLM keeps its blocks and keeps stepping, even if the request was aborted. Queued
        # broadcasts are not enough, because another connector may write to a freed block from its own stream.
        fence = self._broadcasts.get(load.job.number)
        return fence is not None and fence.done()

    def take_invalid_blocks(self) -> set[int]:
        """Return and clear the ids of the blocks that failed loads did not fill. See `take_ended_loads`."""
        blocks = self._invalid_blocks
        self._invalid_blocks = set()
        return blocks

    def take_report(self) -> WorkerReport | None:
        """Return the progress since the previous call, or None if there is nothing to report."""
        for number, store in list(self._stores.items()):
            # `result` completes after `copied`. Checking `result` first ensures that a store is never removed
            # without being reported as copied.
            has_ended = store.result.done()
            if number in self._copying and store.copied.done():
                self._copying.remove(number)
                self._report.copied[number] += 1
            if has_ended:
                del self._stores[number]
                self._end(number, succeeded=store.result.result())
        report = self._report
        remaining = {}
        for number, load in self._loads.items():
            is_copied = load.result.done()
            if is_copied and number in self._copying:
                self._copying.remove(number)
                report.copied[number] += 1
            if is_copied and not load.result.result():
                report.failed.add(number)
            else:
                remaining[number] = load.remaining
        if self._loads or report.ended:
            report.loads.append(LoadReport(self._rank, remaining, self._store.load_rates(), time.monotonic()))
        self._report = WorkerReport()
        return None if report.is_empty else report

    def release_device(self) -> None:
        """Cancel all jobs, and block until their copies no longer access the device.

        vLLM itself waits for the model's stream, and so for the queued broadcasts.
        """
        for load in self._loads.values():
            self._load_pipeline.cancel(load)
        for store in self._stores.values():
            self._store_pipeline.cancel(store)
        # These waits need no timeout: reads finish within `io_timeout`, and device copies wait only for
        # computations that are already queued.
        wait([load.result for load in self._loads.values()])
        wait([store.copied for store in self._stores.values()])

    def shutdown(self) -> None:
        """Wait up to `STOP_SECONDS` for the stores to reach the cards, and cancel all jobs."""
        deadline = time.monotonic() + STOP_SECONDS
        results = [store.result for store in self._stores.values()]
        # Only slow stores reach this deadline. A store that makes no progress fails after `io_timeout`.
        wait(results, STOP_SECONDS)
        if lost := sum(not (result.done() and result.result()) for result in results):
            logger.warning("akv: this worker stopped without completing %d stores; run akv status", lost)
        self.release_device()
        # A container or a job that ends with this engine may kill the gateway next.
        flushed = self._store.submit(self._store.flush(deadline))
        wait([flushed])
        if not flushed.result():
            logger.warning("akv: the gateway has yet to write this worker's last blocks; run akv status")

    def _end(self, number: int, *, succeeded: bool) -> None:
        self._report.ended[number] += 1
        if not succeeded:
            self._report.failed.add(number)
