"""The connector that vLLM creates once in its scheduler and once in each worker."""

from __future__ import annotations

from typing import Any

import torch
from vllm.config import VllmConfig
from vllm.distributed.kv_transfer.kv_connector.v1 import KVConnectorBase_V1, KVConnectorRole
from vllm.distributed.kv_transfer.kv_connector.v1.offloading.worker import OffloadingConnectorWorker
from vllm.distributed.kv_transfer.kv_connector.v1.offloading_connector import OffloadingConnector
from vllm.v1.kv_cache_interface import KVCacheConfig

from akv_client.connector.keys import fingerprint
from akv_client.connector.options import ConnectorOptions
from akv_client.connector.store import BlockStore
from akv_client.vllm import metrics
from akv_client.vllm.identity import check_supported, describe_worker
from akv_client.vllm.pool import offloading_config, plan_pool
from akv_client.vllm.scheduler import AkvScheduler, Handshake, WorkerReport
from akv_client.vllm.spec import AkvSpec
from akv_client.vllm.weights import checksum_weights

# Options of vLLM's framework that a user may set, with our defaults. A pool size of 0 means automatic.
_FRAMEWORK_OPTIONS = {"cpu_bytes_to_use": 0, "offload_prompt_only": False, "self_describing_kv_events": True}


class AkvConnector(OffloadingConnector):
    """Stores KV blocks in akv and loads them instead of recomputing them.

    The workers choose the host pool when they receive their KV cache, and the scheduler learns of it in the
    handshake. Both halves of `OffloadingConnector` are therefore created later than in the base class.

    Raises:
        ValueError: An option is invalid, or the engine's configuration is not supported.
    """

    def __init__(
        self, vllm_config: VllmConfig, role: KVConnectorRole, kv_cache_config: KVCacheConfig
    ) -> None:
        KVConnectorBase_V1.__init__(self, vllm_config, role, kv_cache_config)
        check_supported(vllm_config, kv_cache_config)
        # By default vLLM fails a request whose load fails. It reads the policy after creating the connector.
        self._kv_transfer_config.kv_load_failure_policy = "recompute"
        options = dict(self._kv_transfer_config.kv_connector_extra_config)
        self._extra = {name: options.pop(name, default) for name, default in _FRAMEWORK_OPTIONS.items()}
        for name, value in self._extra.items():
            kind = type(_FRAMEWORK_OPTIONS[name])
            if type(value) is not kind or value < 0:
                expected = "true or false" if kind is bool else "a whole number of bytes"
                raise ValueError(f"akv option {name!r} must be {expected}, not {value!r}")
        if "staging_bytes" in options:
            raise ValueError("akv option 'staging_bytes' does not apply to vLLM; use 'cpu_bytes_to_use'")
        self._store = BlockStore(ConnectorOptions.parse(options))
        self.connector_scheduler: Any = None
        self.connector_worker: Any = None
        self._checksums: dict[tuple[int, int], bytes] = {}

    def shutdown(self) -> None:
        super().shutdown()
        self._store.close()

    # Worker

    def register_kv_caches(self, kv_caches: dict[str, torch.Tensor]) -> None:
        config, kv_config = self._vllm_config, self._kv_cache_config
        pool = plan_pool(config, kv_config, kv_caches, self._extra)
        spec = AkvSpec(offloading_config(config, kv_config, self._extra, pool.canonical), pool, self._store)
        self.connector_worker = OffloadingConnectorWorker(spec, config, kv_config)
        self.connector_worker.register_kv_caches(kv_caches)
        description = describe_worker(config, kv_config, kv_caches, pool.canonical)
        layout = fingerprint([description, pool.chunk_bytes, pool.slice_id])
        self._handshake = Handshake(pool, layout, config.parallel_config.rank, checksum_weights())

    def get_handshake_metadata(self) -> Handshake:
        return self._handshake

    def handle_preemptions(self, kv_connector_metadata: Any) -> None:
        if self._handshake.pool.slice_id:  # With a shared pool, the scheduler discards these jobs by itself.
            self.connector_worker.worker.flush = kv_connector_metadata.flush
        super().handle_preemptions(kv_connector_metadata)

    def unregister_kv_caches(self) -> None:
        # An engine in the caller's process sleeps without finishing its jobs.
        if self._handshake.pool.slice_id:
            self.connector_worker.worker.abandon_all()

    def start_load_kv(self, forward_context: Any, **kwargs: Any) -> None:
        super().start_load_kv(forward_context, **kwargs)
        if reset := self._connector_metadata.check_weights_of_reset:
            self._checksums[reset, self._handshake.rank] = checksum_weights()

    def build_connector_worker_meta(self) -> WorkerReport | None:
        transfers = super().build_connector_worker_meta()
        checksums, self._checksums = self._checksums, {}
        if transfers is None and not checksums:
            return None
        return WorkerReport(**vars(transfers) if transfers else {}, checksums=checksums)

    # Scheduler

    def set_xfer_handshake_metadata_pp_aware(self, metadata: dict[tuple[int, int], Handshake]) -> None:
        if self.connector_scheduler is None:  # vLLM repeats the handshake when it wakes up.
            config, kv_config = self._vllm_config, self._kv_cache_config
            workers = [metadata[rank] for rank in sorted(metadata)]
            pool = workers[0].pool
            offloading = offloading_config(config, kv_config, self._extra, pool.canonical)
            slice_ids = sorted({worker.pool.slice_id for worker in workers})
            spec = AkvSpec(offloading, pool, self._store, slice_ids)
            self.connector_scheduler = AkvScheduler(spec, config, kv_config, workers)

    # Metrics

    def get_kv_connector_stats(self) -> Any:
        return metrics.add_samples(super().get_kv_connector_stats(), self._store.stats.drain())

    @classmethod
    def build_prom_metrics(cls, *args: Any, **kwargs: Any) -> Any:
        return metrics.build_prom_metrics(*args, **kwargs)
