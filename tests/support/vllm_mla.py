"""Multi-head latent attention in plain PyTorch, for vLLM 0.26, whose CPU platform has none.

Importing the module patches vLLM, so name `Extension` in `--worker-extension-cls`. The KV cache has the shape
that the GPU backends give it.
"""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import torch
from vllm.forward_context import get_forward_context
from vllm.model_executor.layers.attention import mla_attention
from vllm.v1.attention.backend import AttentionMetadataBuilder


class Extension:
    """An empty worker extension, which only makes vLLM import this module."""


class _Builder(AttentionMetadataBuilder):
    def __init__(self, *arguments: Any) -> None:  # The base class declares the constructor abstract.
        super().__init__(*arguments)

    def build(self, common_attn_metadata: Any, **_: Any) -> Any:
        return common_attn_metadata


class _Backend(mla_attention.MLACommonBackend):
    get_builder_cls = staticmethod(lambda: _Builder)
    get_impl_cls = staticmethod(lambda: lambda **_: SimpleNamespace(supports_quant_query_input=False))


def _attend(layer: Any, queries: Any, latents: Any, rotary_keys: Any, output_shape: Any) -> Any:
    output = queries.new_zeros(output_shape)
    batches = get_forward_context().attn_metadata
    if batches is None:  # A warm-up.
        return output
    batch = batches[layer.layer_name]
    cache = layer.kv_cache
    cache.flatten(0, 1)[batch.slot_mapping] = torch.cat([latents, rotary_keys.squeeze(1)], -1)
    starts = batch.query_start_loc.tolist()
    for table, length, start, end in zip(
        batch.block_table_tensor, batch.seq_lens.tolist(), starts, starts[1:], strict=False
    ):
        latent, rotary = cache[table].flatten(0, 1)[:length].tensor_split([layer.kv_lora_rank], -1)
        expanded = layer.kv_b_proj(latent.contiguous())[0].view(length, layer.num_heads, -1)
        keys, values = expanded.tensor_split([layer.qk_nope_head_dim], -1)
        keys = torch.cat([keys, rotary[:, None].expand(-1, layer.num_heads, -1)], -1)
        scores = torch.einsum("qhd,khd->hqk", queries[start:end], keys) * layer.scale
        future = torch.arange(length) > torch.arange(length - (end - start), length)[:, None]
        weights = scores.masked_fill(future, -torch.inf).softmax(-1)
        output[start:end] = torch.einsum("hqk,khd->qhd", weights, values).flatten(1)
    return output


mla_attention.get_attn_backend = lambda *_, **__: _Backend
mla_attention.get_mla_prefill_backend = lambda _: lambda **_: None
mla_attention.MLAAttention.forward = _attend
