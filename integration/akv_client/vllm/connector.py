"""Maps vLLM's KV connector hooks to `TransferScheduler` and `TransferWorker`."""

from __future__ import annotations

from contextlib import ExitStack
from typing import Any

import torch
from vllm.config import KVTransferConfig, VllmConfig
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorBase_V1, KVConnectorRole
from vllm.logger import init_logger
from vllm.v1.core.kv_cache_manager import KVCacheBlocks
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.kv_cache_interface import KVCacheConfig
from vllm.v1.metrics.cache_hit_source import CacheHitSource
from vllm.v1.outputs import KVConnectorOutput
from vllm.v1.request import Request

from akv_client.connector.options import ConnectorOptions
from akv_client.connector.store import BlockStore
from akv_client.vllm.identity import check_supported
from akv_client.vllm.messages import FinishedStores, StepTransfers, WorkerLayout
from akv_client.vllm.metrics import AkvPromMetrics, AkvStats
from akv_client.vllm.scheduler import TransferScheduler
from akv_client.vllm.worker import TransferWorker

logger = init_logger("vllm.akv")


class AkvConnector(KVConnectorBase_V1):
    """Stores KV blocks in akv and loads them instead of recomputing them.

    vLLM creates one instance in its scheduler and one in each worker. `kv_connector_extra_config` takes the
    fields of `ConnectorOptions`.

    Raises:
        ValueError: An option is invalid, or the model's KV cache layout is not supported.
    """

    _cache_hit_source = CacheHitSource.DISK
    _scheduler: TransferScheduler
    _worker: TransferWorker

    def __init__(
        self, vllm_config: VllmConfig, role: KVConnectorRole, kv_cache_config: KVCacheConfig
    ) -> None:
        super().__init__(vllm_config, role, kv_cache_config)
        check_supported(vllm_config, kv_cache_config)
        # By default vLLM fails a request whose load fails. It reads the policy after creating the connector.
        self._kv_transfer_config.kv_load_failure_policy = "recompute"
        self._store = BlockStore(ConnectorOptions.parse(self._kv_transfer_config.kv_connector_extra_config))
        self._cleanup = ExitStack()
        self._cleanup.callback(self._store.close)

    def shutdown(self) -> None:
        self._cleanup.close()

    # Capabilities

    @property
    def requires_kv_delivery(self) -> bool:
        return False

    @classmethod
    def supports_lookahead_block_hashes(cls, kv_transfer_config: KVTransferConfig) -> bool:
        return False

    # Scheduler hooks

    def set_xfer_handshake_metadata_pp_aware(self, metadata: dict[tuple[int, int], WorkerLayout]) -> None:
        workers = [metadata[rank] for rank in sorted(metadata)]
        self._scheduler = TransferScheduler(
            self._vllm_config, self._kv_cache_config, self._kv_cache_manager, self._store, workers
        )
        self._cleanup.callback(self._scheduler.close)
        logger.info(
            "akv: namespace %s, fingerprint %s, gateway %s; failed loads are recomputed",
            self._store.options.namespace,
            self._scheduler.fingerprint.hex()[:16],
            "connected" if self._store.available else "not connected yet",
        )

    def on_new_request(self, request: Request) -> None:
        self._scheduler.admit(request)

    def get_num_new_matched_tokens(
        self, request: Request, num_computed_tokens: int
    ) -> tuple[int | None, bool]:
        tokens = self._scheduler.loadable_tokens(request, num_computed_tokens)
        return tokens, bool(tokens)

    def update_state_after_alloc(
        self, request: Request, blocks: KVCacheBlocks, num_external_tokens: int
    ) -> None:
        if num_external_tokens:
            self._scheduler.start_load(request, blocks.get_block_ids()[0], num_external_tokens)

    def build_connector_meta(self, scheduler_output: SchedulerOutput) -> StepTransfers:
        return self._scheduler.plan_step(scheduler_output)

    def update_connector_output(self, connector_output: KVConnectorOutput) -> None:
        if finished := connector_output.kv_connector_worker_meta:
            self._scheduler.finish_stores(finished.store_ids)

    def request_finished(self, request: Request, block_ids: list[int]) -> tuple[bool, None]:
        self._scheduler.finish_request(request)
        return False, None

    def has_pending_push_work(self) -> bool:
        return self._scheduler.has_pending_stores

    def has_pending_block_frees(self) -> bool:
        return self._scheduler.will_free_blocks

    def reset_cache(self) -> bool:
        """Clear the namespace. Returns False, without clearing, while a request or a store holds blocks."""
        options = self._store.options
        # The weights may be about to change. Their hash would then no longer describe this engine's blocks.
        private_keys = options.model_id is None or not options.clear_on_reset
        if private_keys:
            logger.warning("akv: cache reset; this engine shares no blocks with others until it restarts")
        self._scheduler.reset(private_keys)
        # vLLM has then refused its own reset, so the caller retries. A pending store would outlive a clear.
        if self._kv_cache_manager.usage:
            return False
        self._store.reset()
        return True

    # Worker hooks

    def register_kv_caches(self, kv_caches: dict[str, torch.Tensor]) -> None:
        self._worker = TransferWorker(self._vllm_config, self._kv_cache_config, kv_caches, self._store)
        self._cleanup.callback(self._worker.close)

    def get_handshake_metadata(self) -> WorkerLayout:
        return self._worker.layout

    def start_load_kv(self, forward_context: Any, **kwargs: Any) -> None:
        """Do nothing: no load feeds the current step, so loads start with the stores in `wait_for_save`."""

    def wait_for_layer_load(self, layer_name: str) -> None:
        """Do nothing: a request is not scheduled until all its layers are loaded."""

    def save_kv_layer(
        self, layer_name: str, kv_layer: torch.Tensor, attn_metadata: Any, **kwargs: Any
    ) -> None:
        """Do nothing: all layers are stored together after the forward pass."""

    def wait_for_save(self) -> None:
        """Start the step's transfers without waiting. vLLM calls this in every step, even an empty one."""
        self._worker.start(self._get_connector_metadata())

    def get_finished(self, finished_req_ids: set[str]) -> tuple[None, set[str]]:
        return None, self._worker.take_finished_loads()

    def get_block_ids_with_load_errors(self) -> set[int]:
        return self._worker.take_invalid_blocks()

    def build_connector_worker_meta(self) -> FinishedStores | None:
        store_ids = self._worker.take_finished_stores()
        return FinishedStores(store_ids) if store_ids else None

    # Metrics hooks

    def get_kv_connector_stats(self) -> AkvStats | None:
        samples = self._store.stats.drain()
        return AkvStats(samples) if samples else None

    @classmethod
    def build_kv_connector_stats(cls, data: dict[str, Any] | None = None) -> AkvStats:
        return AkvStats(data or {})

    @classmethod
    def build_prom_metrics(cls, *args: Any, **kwargs: Any) -> AkvPromMetrics:
        return AkvPromMetrics(*args, **kwargs)
