"""The families with multi-head latent attention (MLA), and without recurrent layers."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

from akv.cli.sizing.compressed import BLOCK_TOKENS, HEAD_DIM, HEAVY_RATIO, SPARSE_RATIO
from akv.cli.sizing.families.attention import attention
from akv.cli.sizing.families.base import SCALE_BYTES, build_model, latent_model
from akv.cli.sizing.fields import Fields
from akv.cli.sizing.model import Heads, Indexer, Layer, Model

_SPARSE_LAYERS = {
    **dict.fromkeys(("full_attention", "indexed_attention", "deepseek_sparse_attention"), Layer.FULL),
    "sliding_attention": Layer.WINDOW,
}
_KEYS_PER_PAGE = 64


def latent(fields: Fields) -> Model:
    """Parse a model with MLA, including DeepSeek V3.2's sparse variant."""
    model = latent_model(fields, [Layer.FULL] * fields.depth)
    if not fields.get("index_topk"):
        return model
    return _with_indexers(model, _indexer(fields), _count_indexers(fields))


def deepseek_v2(fields: Fields) -> Model:
    """Parse a model with the configuration of DeepSeek V2, which can turn MLA off, as DeepSeek-OCR does."""
    dimensions = [fields.get("qk_nope_head_dim"), fields.get("qk_rope_head_dim")]
    is_plain = dimensions == [0, 0] or fields.get("use_mla") is False
    return attention(fields) if is_plain else latent(fields)


def longcat(fields: Fields) -> Model:
    """Parse LongCat, which has two MLA blocks per layer."""
    return latent(fields.updated({"num_hidden_layers": 2 * fields.number("num_layers")}))


def dots3_note(fields: Fields) -> Model:
    """Parse dots3 Note, whose sparse layers are padded to the wider latent vector of its windows."""
    fields = fields.aliased(
        sliding_window="sliding_window_size",
        kv_lora_rank="swa_kv_lora_rank",
        qk_rope_head_dim="swa_qk_rope_head_dim",
    )
    model = latent_model(fields, fields.per_layer("layer_types", _SPARSE_LAYERS))
    return _with_indexers(model, _indexer(fields), model.layers[Layer.FULL])


def hy_v4_flash(fields: Fields) -> Model:
    """Parse HY-V4-Flash, whose sparse layers cache one index key for several tokens."""
    layers = [Layer.FULL] * fields.depth
    if fields.get("layer_types"):
        layers = fields.per_layer("layer_types", _SPARSE_LAYERS)
    key_bytes = fields.number("compressed_indexer_head_dim") + SCALE_BYTES
    indexer = Indexer(key_bytes, fields.number("compressed_indexer_compress_ratio"))
    return _with_indexers(latent_model(fields, layers), indexer, layers.count(Layer.FULL))


def deepseek_v4(fields: Fields) -> Model:
    """Parse DeepSeek V4. Every layer has a short window, and most layers also have a compressed history."""
    if fields.get("compress_ratios"):
        known = {str(ratio): ratio for ratio in (0, 1, SPARSE_RATIO, HEAVY_RATIO)}
        ratios = fields.per_layer("compress_ratios", known)
    else:
        rates = fields.nested("compress_rates")
        known = {name: rates.number(name) for name in rates.values}
        ratios = fields.per_layer("layer_types", known | {"sliding_attention": 1})
    compressed = Counter(ratio for ratio in ratios if ratio > 1)
    if compressed.keys() != {SPARSE_RATIO, HEAVY_RATIO} or fields.number("head_dim") != HEAD_DIM:
        raise fields.error("its compression or its head_dim is not that of DeepSeek V4")
    indexers = Counter({_indexer(fields, SPARSE_RATIO): compressed[SPARSE_RATIO]})
    return replace(_compressed_model(fields, len(ratios), compressed, indexers), block_multiple=BLOCK_TOKENS)


def deepseek_v41(fields: Fields) -> Model:
    """Parse DeepSeek V4.1. Only a few source layers have a history, which the following layers share."""
    ratios = fields.per_layer("compress_ratios", {"0": 0, "1": 1, "2": 2})
    kv_sources = fields.sequence("kv_source_layer_ids")
    index_sources = fields.sequence("index_source_layer_ids")
    sources = {number: ratio for number, ratio in enumerate(ratios) if ratio and number in kv_sources}
    if not sources or fields.number("head_dim") != HEAD_DIM:
        raise fields.error("its compression or its head_dim is not that of DeepSeek V4.1")
    indexers = Counter(_indexer(fields, sources[number]) for number in sources if number in index_sources)
    model = _compressed_model(fields, len(ratios), Counter(sources.values()), indexers)
    return replace(model, replays_window=True, block_multiple=_KEYS_PER_PAGE)


def _compressed_model(
    fields: Fields, depth: int, compressed: Counter[int], indexers: Counter[Indexer]
) -> Model:
    model = build_model(fields, [Layer.WINDOW] * depth, Heads(1, 0, HEAD_DIM))
    return replace(model, is_mla=True, prefers_fp8=True, indexers=indexers, compressed=compressed)


def _indexer(fields: Fields, ratio: int = 1) -> Indexer:
    return Indexer(fields.number("index_head_dim") + SCALE_BYTES, ratio)


def _with_indexers(model: Model, indexer: Indexer, layers: int) -> Model:
    return replace(model, indexers=Counter({indexer: layers}), block_multiple=_KEYS_PER_PAGE * indexer.ratio)


def _count_indexers(fields: Fields) -> int:
    """Count the layers with an indexer. A layer that reuses an earlier layer's token selection has none."""
    if fields.get("indexer_types"):
        return sum(fields.per_layer("indexer_types", {"full": True, "shared": False}))
    if fields.get("index_topk_pattern"):
        return fields.depth - fields.sequence("index_topk_pattern")[: fields.depth].count("S")
    leading = fields.number("index_skip_topk_offset", 0) if "index_skip_topk_offset" in fields.values else 2
    leading = min(leading, fields.depth)
    return leading + (fields.depth - leading) // fields.number("index_topk_freq", 1)
