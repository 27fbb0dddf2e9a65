"""Layers that only describe their KV cache, with the code of vLLM's own layers.

Where a constructor needs weights or a GPU, a subclass sets only what `get_kv_cache_config` reads.
"""

from __future__ import annotations

from typing import cast

import torch
from typing_extensions import override
from vllm.config import VllmConfig
from vllm.model_executor.layers.attention import Attention, MLAAttention
from vllm.model_executor.layers.attention.chunked_local_attention import ChunkedLocalAttention
from vllm.model_executor.layers.attention_layer_base import AttentionLayerBase
from vllm.model_executor.layers.mamba.gdn.base import GatedDeltaNetAttention
from vllm.model_executor.models.deepseek_v2 import DeepseekV32IndexerCache
from vllm.models.deepseek_v4.attention import DeepseekV4Attention, DeepseekV4IndexerCache
from vllm.models.deepseek_v4.compressor import CompressorStateCache
from vllm.models.deepseek_v4.sparse_mla import DeepseekV4FlashMLABackend
from vllm.utils.torch_utils import kv_cache_dtype_str_to_dtype
from vllm.v1.attention.backend import AttentionBackend, AttentionType
from vllm.v1.attention.backends.mla.flashmla_sparse import FlashMLASparseBackend
from vllm.v1.attention.backends.mla.sparse_swa import DeepseekV4SWACache
from vllm.v1.attention.backends.mla.triton_mla import TritonMLABackend
from vllm.v1.attention.backends.triton_attn import TritonAttentionBackend
from vllm.v1.kv_cache_interface import KVCacheLayerConfig

from bench.vllm.emulated.config import Gpu
from bench.vllm.emulated.model import HybridModel

_SCALE_BYTES = 4  # The size of the scale that follows each 8-bit key of an indexer.
_INDEXED_RATIO = 4  # The layers of DeepSeek V4 with this compression attend sparsely.


def _cache_dtype(config: VllmConfig) -> torch.dtype:
    return kv_cache_dtype_str_to_dtype(config.cache_config.cache_dtype, config.model_config)


class _Attention(Attention):
    def __init__(self, config: VllmConfig, name: str, window: int | None) -> None:
        torch.nn.Module.__init__(self)
        self.layer_name = name
        self.attn_type = AttentionType.DECODER
        self.attn_backend = TritonAttentionBackend
        self.num_kv_heads = config.model_config.get_num_kv_heads(config.parallel_config)
        self.head_size = config.model_config.get_head_size()
        self.head_size_v = self.head_size
        self.sliding_window = window
        self.kv_cache_dtype = config.cache_config.cache_dtype
        self.kv_cache_torch_dtype = _cache_dtype(config)


class _ChunkedAttention(_Attention, ChunkedLocalAttention):
    def __init__(self, config: VllmConfig, name: str) -> None:
        super().__init__(config, name, window=None)
        self.attention_chunk_size = config.model_config.hf_config.attention_chunk_size


class _LatentAttention(MLAAttention):
    def __init__(self, config: VllmConfig, indexer: DeepseekV32IndexerCache | None) -> None:
        torch.nn.Module.__init__(self)
        self.attn_backend = FlashMLASparseBackend if indexer else TritonMLABackend
        self.head_size = config.model_config.get_head_size()
        self.sliding_window = None
        self.kv_cache_dtype = config.cache_config.cache_dtype
        self.indexer = indexer
        self.topk_buffer_width = config.model_config.hf_config.index_topk if indexer else None


class _CompressedAttention(AttentionLayerBase):
    """Stands in for `DeepseekV4Attention`, which is abstract."""

    def __init__(self, config: VllmConfig, ratio: int) -> None:
        self.compress_ratio = ratio
        self.head_dim = config.model_config.hf_config.head_dim
        self.kv_cache_dtype = config.cache_config.cache_dtype
        self.kv_cache_torch_dtype = _cache_dtype(config)

    @override
    def get_attn_backend(self) -> type[AttentionBackend]:
        backend: type[AttentionBackend] = DeepseekV4FlashMLABackend
        return backend

    @override
    def get_kv_cache_config(self, vllm_config: VllmConfig) -> KVCacheLayerConfig | None:
        return DeepseekV4Attention.get_kv_cache_config(cast(DeepseekV4Attention, self), vllm_config)


class _LinearAttention(GatedDeltaNetAttention):
    def __init__(self, config: VllmConfig, name: str, checkpoint_alignment: int | None) -> None:
        super().__init__(config.model_config.hf_config, config, name)
        self._shapes = HybridModel.get_mamba_state_shape_from_config(config)
        self._checkpoint_alignment = checkpoint_alignment

    @override
    def get_state_shape(self) -> tuple[tuple[int, ...], ...]:
        return self._shapes

    @override
    def get_cache_checkpoint_alignment(self) -> int | None:
        return self._checkpoint_alignment


def register_layers(config: VllmConfig, gpu: Gpu) -> None:
    """Add this stage's layers to the forward context of `config`, which must be vLLM's current one."""
    model = config.model_config.hf_config
    layers = config.compilation_config.static_forward_context
    for number in range(*config.model_config.get_layers_start_end_indices(config.parallel_config)):
        name = f"model.layers.{number}.attn"
        kind = model.layer_types[number] if getattr(model, "layer_types", None) else "full_attention"
        if model.model_type == "deepseek_v4":
            ratio = model.compress_rates.get(kind, 1)
            layers[name] = _CompressedAttention(config, ratio)
            _register_v4_caches(config, name, ratio)
        elif hasattr(model, "index_topk"):
            key_bytes = model.index_head_dim + _SCALE_BYTES
            indexer = DeepseekV32IndexerCache(key_bytes, torch.uint8, f"{name}.indexer", config.cache_config)
            layers[name] = _LatentAttention(config, indexer)
        elif kind == "linear_attention":
            layers[name] = _LinearAttention(config, name, gpu.checkpoint_alignment)
        elif config.model_config.use_mla and number != getattr(model, "draft_layer", None):
            layers[name] = _LatentAttention(config, indexer=None)
        elif kind == "chunked_attention":
            layers[name] = _ChunkedAttention(config, name)
        else:
            window = model.sliding_window if kind == "sliding_attention" else None
            layer = _Attention(config, name, window)
            if model.model_type == "gemma4_text":
                layer.head_size = model.per_layer_config[number].head_dim
                layer.head_size_v = layer.head_size
            layers[name] = layer


def _register_v4_caches(config: VllmConfig, name: str, ratio: int) -> None:
    """Create a layer's window, its indexer and the states of their compressors. Each registers itself."""
    model = config.model_config.hf_config
    cache = config.cache_config
    DeepseekV4SWACache(model.head_dim, model.sliding_window, _cache_dtype(config), f"{name}.swa_cache", cache)
    # A state has a value and a score per dimension, and twice that where compressed ranges overlap.
    if ratio == _INDEXED_RATIO:
        CompressorStateCache(4 * model.head_dim, torch.float32, ratio, f"{name}.compressor")
        CompressorStateCache(4 * model.index_head_dim, torch.float32, ratio, f"{name}.indexer.compressor")
        key_bytes = model.index_head_dim + _SCALE_BYTES
        DeepseekV4IndexerCache(key_bytes, torch.uint8, f"{name}.indexer", cache, ratio)
    elif ratio > 1:
        CompressorStateCache(2 * model.head_dim, torch.float32, ratio, f"{name}.compressor")
