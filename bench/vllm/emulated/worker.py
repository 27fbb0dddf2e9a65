"""One rank of an engine. Its methods are those that the engine core calls by name on a GPU worker."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, cast

import torch
from vllm.config import VllmConfig
from vllm.distributed import parallel_state
from vllm.distributed.kv_transfer import kv_transfer_state
from vllm.distributed.kv_transfer.kv_connector.utils import get_current_attn_backends
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorBase_V1, KVConnectorHandshakeMetadata
from vllm.lora.request import LoRARequest
from vllm.platforms.interface import Platform
from vllm.v1.attention.backends.utils import get_supported_kv_cache_layouts, record_kv_cache_layout
from vllm.v1.kv_cache_interface import KVCacheConfig, KVCacheLayerConfig
from vllm.v1.worker.gpu.attn_utils import get_kv_cache_layer_configs
from vllm.v1.worker.worker_base import CompilationTimes

from bench.vllm.emulated.broadcaster import Communicator, Interconnect
from bench.vllm.emulated.device import Device
from bench.vllm.emulated.layers import register_layers
from bench.vllm.emulated.layouts import Depth
from bench.vllm.emulated.model import has_real_layers
from bench.vllm.emulated.real_layers import register_real_layers, set_depth
from bench.vllm.emulated.runner import ModelRunner
from bench.vllm.emulated.weights import Weights


class _Group:
    """A process group whose ranks run one after another, so that only the first can broadcast."""

    def __init__(self, rank: int, size: int, broadcasts: list[object]) -> None:
        self.rank_in_group = rank
        self.world_size = size
        self._broadcasts = broadcasts
        self._received = iter(broadcasts)

    def barrier(self) -> None:
        assert self.world_size == 1

    def broadcast_object(self, obj: object = None, src: int = 0) -> object:
        assert src == 0
        if self.rank_in_group == 0:
            self._broadcasts.append(obj)
        return next(self._received)


def _group(rank: int, size: int, broadcasts: list[object]) -> parallel_state.GroupCoordinator:
    return cast(parallel_state.GroupCoordinator, _Group(rank, size, broadcasts))


class Worker:
    """A worker. `broadcasts` is an empty list that all ranks share."""

    weights: Weights
    runner: ModelRunner

    def __init__(
        self,
        config: VllmConfig,
        rank: int,
        device: Device,
        broadcasts: list[object],
        interconnect: Interconnect,
    ) -> None:
        config.parallel_config.rank = rank
        self.config = config
        self.connector: KVConnectorBase_V1 | None = None
        self.device = device
        parallel = config.parallel_config
        self._place = divmod(rank, parallel.tensor_parallel_size)
        stage, tensor_rank = self._place
        self._world = _group(rank, parallel.world_size, broadcasts)
        self._tensor_group = _group(tensor_rank, parallel.tensor_parallel_size, broadcasts)
        self._tensor_group.device_communicator = cast(Any, Communicator(tensor_rank, interconnect))
        self._stages = _group(stage, parallel.pipeline_parallel_size, broadcasts)
        self._own_group = _group(0, 1, [])

    @contextmanager
    def running(self) -> Iterator[None]:
        """Set vLLM's per-process globals to this worker's values, because all workers share one process."""
        Device.current = self.device
        parallel_state._WORLD = self._world
        parallel_state._TP = self._tensor_group
        parallel_state._PP = self._stages
        parallel_state._PCP = self._own_group
        kv_transfer_state._KV_CONNECTOR_AGENT = self.connector
        try:
            yield
        finally:
            self.connector = kv_transfer_state._KV_CONNECTOR_AGENT

    def load_model(self, depth: Depth) -> None:
        if has_real_layers(self.config):
            register_real_layers(self.config)
            set_depth(self.config, depth)
        else:
            register_layers(self.config, self.device.gpu)
            Platform.update_block_size_for_backend(self.config)
        self.weights = Weights(self.config)

    def reload_weights(self, version: int) -> None:
        self.weights.model.load_weights([("version", torch.tensor([version]))])

    def write_tensor(self, version: int) -> None:
        """Overwrite the weights without calling any vLLM method, as an RL framework may."""
        self.weights.model.version.data.fill_(version)

    def add_lora(self, adapter: LoRARequest) -> bool:
        assert self.weights.adapters
        return bool(self.weights.adapters.add_adapter(adapter))

    def get_supported_tasks(self) -> tuple[str, ...]:
        return ("generate",)

    def get_kv_cache_layer_configs(self) -> dict[str, KVCacheLayerConfig]:
        return dict(get_kv_cache_layer_configs(self.config))

    def get_supported_kv_cache_layouts(self) -> list[str]:
        backends = get_current_attn_backends(self.config)
        return [layout.name for layout in get_supported_kv_cache_layouts(backends)]

    def set_kv_cache_layout(self, layout: str, interleave_size: int) -> None:
        self.config.parallel_config.cp_kv_cache_interleave_size = interleave_size
        record_kv_cache_layout(self.config.cache_config, layout)

    def set_mamba_block_size(self, block_size: int) -> None:
        self.config.cache_config.mamba_block_size = block_size

    def determine_available_memory(self) -> int:
        return 1 << 40  # Any large value works, because the configuration fixes the number of blocks.

    def initialize_from_config(self, kv_configs: list[KVCacheConfig]) -> None:
        kv_config = kv_configs[self.config.parallel_config.rank]
        cache = self.config.cache_config
        cache.num_gpu_blocks = kv_config.num_blocks
        cache.hash_block_size = kv_config.hash_block_size
        cache.cache_hit_alignment_tokens = kv_config.cache_hit_alignment_tokens
        kv_transfer_state.ensure_kv_transfer_initialized(self.config, kv_config)
        self.runner = ModelRunner(self.config, kv_config, self.weights, self.device)

    def compile_or_warm_up_model(self) -> CompilationTimes:
        return CompilationTimes(language_model=0.0, encoder=0.0)

    def notify_kv_cache_ready(self) -> None:
        if self.connector:
            self.connector.on_kv_cache_ready()

    def get_kv_connector_handshake_metadata(
        self,
    ) -> dict[tuple[int, int], KVConnectorHandshakeMetadata] | None:
        metadata = self.connector.get_handshake_metadata() if self.connector else None
        return None if metadata is None else {self._place: metadata}

    def synchronize_device(self) -> None:
        self.device.synchronize()

    def reset_mm_cache(self) -> None:
        """Do nothing, because the model takes only text."""

    def reset_encoder_cache(self) -> None:
        """Do nothing, because the model takes only text."""

    def sleep(self, level: int) -> None:
        if self.connector:
            self.connector.unregister_kv_caches()
        self.device.launch(self.runner.cache.discard)
        self.device.synchronize()

    def wake_up(self, tags: list[str] | None) -> None:
        if self.connector:
            self.connector.restore_kv_caches()

    def shutdown(self) -> None:
        kv_transfer_state.ensure_kv_transfer_shutdown()
