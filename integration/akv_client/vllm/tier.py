"""akv as a secondary tier of vLLM's `OffloadingConnector`, below its pool of host memory."""

from __future__ import annotations

import ctypes
import threading
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from vllm.logger import init_logger
from vllm.v1.kv_offload.base import (
    Locality,
    LookupResult,
    Medium,
    OffloadingSpec,
    OffloadPolicy,
    ReqContext,
    RequestOffloadingContext,
)
from vllm.v1.kv_offload.tiering.base import JobResult, SecondaryTierManager, TransferJob

from akv_client.connector.keys import fingerprint
from akv_client.connector.options import ConnectorOptions
from akv_client.connector.store import BlockStore
from akv_client.vllm.identity import describe_platform

logger = init_logger("vllm.akv")

_THREADS = 4
# Newer vLLM releases can fail a load at once and reuse its memory later.
_CAN_DEFER_RELEASE = "deferred_release" in JobResult.__dataclass_fields__


@dataclass
class _RequestState:
    """Lookups and stores of one request.

    Attributes:
        results: Lookup result per offload key; RETRY until the gateway has answered.
        prefix: Cache keys offered for storing so far. Later chunks are placed on the same card.
    """

    results: dict[bytes, LookupResult] = field(default_factory=dict)
    prefix: list[bytes] = field(default_factory=list)


@dataclass
class _RunningJob:
    """A load or store. `succeeded` resolves to the number of leading chunks that were transferred."""

    job: TransferJob
    buffers: list[memoryview]
    succeeded: Future[int]


def _split_by_mapping(memory: memoryview) -> Iterator[memoryview]:
    """Split memory at the borders of its mappings: vLLM builds a large pool from several files."""
    base = ctypes.addressof(ctypes.c_char.from_buffer(memory))
    for line in Path("/proc/self/maps").read_text().splitlines():
        start, end = (int(address, 16) - base for address in line.split()[0].split("-"))
        if start < memory.nbytes and end > 0:
            yield memory[max(0, start) : end]


def _describe_chunks(spec: OffloadingSpec) -> list[object]:
    config, parallel = spec.config, spec.config.parallel
    return [
        describe_platform(),
        [
            config.model.name,
            config.model.dtype,
            config.groups,
            config.cache,
            config.worker_kv_bytes_per_block,
        ],
        [config.kv_cache_layout, config.canonical_layout, config.replicated_layout],
        [parallel.tp_size, parallel.pp_size, parallel.pcp_size, parallel.dcp_size],
    ]


class AkvTier(SecondaryTierManager):
    """Lets the gateway read and write vLLM's host pool directly. Runs in the scheduler process.

    Args:
        offloading_spec: Passed by vLLM, like the next three arguments.
        primary_kv_view: The host pool, of shape [chunks, bytes per chunk].
        tier_type: The tier's name in vLLM's metrics.
        backpressure_detector: vLLM's optional throttle for stores.
        direct_loads: Load straight into the pool. Off by default on vLLM releases that cannot abandon a
            load in progress, where a frozen gateway would stall the request. Loads then cost one copy.
        **options: The fields of `ConnectorOptions`; `model_id` is required.

    Raises:
        ValueError: An option is invalid or `model_id` is missing.
    """

    medium = Medium.STORAGE

    def __init__(
        self,
        offloading_spec: OffloadingSpec,
        primary_kv_view: memoryview,
        tier_type: str,
        backpressure_detector: Any = None,
        *,
        direct_loads: bool = _CAN_DEFER_RELEASE,
        **options: Any,
    ) -> None:
        super().__init__(offloading_spec, primary_kv_view, tier_type, backpressure_detector)
        parallel = offloading_spec.config.parallel
        if getattr(parallel, "local_world_size", 1) < parallel.world_size:
            raise ValueError("AkvTier cannot serve workers that may be on other nodes; use AkvConnector")
        self.locality = Locality.REMOTE
        self._options = ConnectorOptions.parse(options)
        if self._options.model_id is None:
            raise ValueError(
                'AkvTier needs the option "model_id", because vLLM does not pass a tier the revision, '
                "quantization or config overrides of the model; choose a name that changes whenever they do"
            )
        self._fingerprint = fingerprint([self._options.model_id, _describe_chunks(offloading_spec)])
        self._pool = primary_kv_view.cast("B")
        self._store = self._loader = BlockStore(self._options)
        for mapping in _split_by_mapping(self._pool):
            self._store.client.register(mapping)
        if not direct_loads:
            logger.info("akv: direct_loads is off; loads are copied into the host pool")
            # The pool is not registered with this client, so it stages every read in its own memory.
            self._loader = BlockStore(self._options, int(self._options.staging_bytes))
        self._lookup_threads = ThreadPoolExecutor(_THREADS, "akv-lookup")
        self._load_threads = ThreadPoolExecutor(_THREADS, "akv-load")
        # Stores run in order, because the gateway places chunks on the card that holds their prefix.
        self._store_thread = ThreadPoolExecutor(1, "akv-store")
        self._queued_lookups: dict[str, tuple[_RequestState, list[bytes]]] = {}
        self._running: list[_RunningJob] = []
        self._unreleased: list[tuple[_RunningJob, threading.Event]] = []
        self._finished: list[JobResult] = []

    def on_new_request(self, req_context: ReqContext) -> RequestOffloadingContext:
        req_context.set_state(_RequestState())
        context = super().on_new_request(req_context) or RequestOffloadingContext()
        # Receive chunks that vLLM already holds too: if the cards lost them, they are stored again.
        context.policy = OffloadPolicy.REQUEST_LEVEL
        return context

    def lookup(self, key: bytes, req_context: ReqContext) -> LookupResult:
        state = req_context.get_state(_RequestState)
        if key not in state.results:
            state.results[key] = LookupResult.RETRY
            self._queued_lookups.setdefault(req_context.req_id, (state, []))[1].append(key)
        return state.results[key]

    def on_schedule_end(self, context: Any) -> None:
        deadline = time.monotonic() + self._options.lookup_timeout
        for state, keys in self._queued_lookups.values():
            self._lookup_threads.submit(self._look_up, state, keys, deadline)
        self._queued_lookups.clear()
        # vLLM derives the tier's metrics from job results, so these samples are not needed.
        self._store.stats.drain()
        self._loader.stats.drain()

    def _look_up(self, state: _RequestState, keys: list[bytes], deadline: float) -> None:
        found = zip(keys, self._store.exists(self._cache_keys(keys), deadline), strict=True)
        state.results.update({key: LookupResult.HIT if hit else LookupResult.MISS for key, hit in found})

    def submit_load(self, job_metadata: TransferJob) -> None:
        keys, buffers = self._cache_keys(job_metadata.keys), self._buffers(job_metadata)
        deadline = time.monotonic() + self._options.transfer_timeout
        future = self._load_threads.submit(self._loader.load_chain, keys, buffers, deadline)
        self._running.append(_RunningJob(job_metadata, buffers, future))

    def submit_store(self, job_metadata: TransferJob) -> None:
        state = job_metadata.req_context.get_state(_RequestState)
        keys, buffers = self._cache_keys(job_metadata.keys), self._buffers(job_metadata)
        deadline = time.monotonic() + self._options.transfer_timeout
        future = self._store_thread.submit(self._store.store_chain, keys, buffers, state.prefix, deadline)
        state.prefix = state.prefix + keys
        self._running.append(_RunningJob(job_metadata, buffers, future))

    def get_finished_jobs(self) -> list[JobResult]:
        self._poll()
        finished, self._finished = self._finished, []
        return finished

    def _poll(self) -> None:
        self._running = [running for running in self._running if not self._try_finish(running)]
        for running, released in self._unreleased:
            if not self._is_busy(running):
                released.set()
        self._unreleased = [(running, event) for running, event in self._unreleased if not event.is_set()]

    def _try_finish(self, running: _RunningJob) -> bool:
        """Queue a job's result, unless vLLM would then reuse memory that the gateway may still access."""
        if not running.succeeded.done():
            return False
        job, count = running.job, running.succeeded.result()
        result = JobResult(
            job.job_id,
            success=count == len(job.keys),
            transfer_time=time.monotonic() - job.submit_time,
            transfer_bytes=count * self.block_size_bytes,
        )
        if not result.success and self._is_busy(running):
            if not (job.is_promotion and _CAN_DEFER_RELEASE):
                return False
            result.deferred_release = threading.Event()
            self._unreleased.append((running, result.deferred_release))
        if not result.success and job.is_promotion:
            keys = list(job.keys)
            result.successful_keys = keys[:count] or None
            # Otherwise vLLM would retry the load forever.
            job.req_context.get_state(_RequestState).results.update(
                dict.fromkeys(keys[count:], LookupResult.MISS)
            )
        self._finished.append(result)
        return True

    def drain_jobs(self) -> None:
        """Wait until the gateway no longer accesses the pool, then clear the namespace.

        A tier has no reset hook, but vLLM calls this method only when it resets the connector.

        Raises:
            TimeoutError: The gateway is frozen. Resetting the pool now could corrupt it.
        """
        deadline = time.monotonic() + 2 * self._options.transfer_timeout
        while self._running or self._unreleased:
            if time.monotonic() > deadline:
                raise TimeoutError("the akv gateway has not released vLLM's host pool; restart the gateway")
            time.sleep(0.001)
            self._poll()
        # If the gateway is absent, either client may be the first to reconnect.
        for store in dict.fromkeys((self._store, self._loader)):
            store.reset()

    def shutdown(self) -> None:
        for threads in (self._lookup_threads, self._load_threads, self._store_thread):
            threads.shutdown()
        self._loader.close()
        self._store.close()
        self._pool.release()

    def _cache_keys(self, offload_keys: Iterable[bytes]) -> list[bytes]:
        return [self._fingerprint + key for key in offload_keys]

    def _buffers(self, job: TransferJob) -> list[memoryview]:
        size = self.block_size_bytes
        return [self._pool[chunk * size : (chunk + 1) * size] for chunk in map(int, job.chunk_ids)]

    def _is_busy(self, running: _RunningJob) -> bool:
        return self._store.is_busy(running.buffers)
