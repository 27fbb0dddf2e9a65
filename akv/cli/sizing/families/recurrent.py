"""The families with recurrent layers or short convolutions."""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import replace

from akv.cli.sizing.families.base import SCALE_BYTES, build_model, interleave, latent_model, parse_heads
from akv.cli.sizing.fields import Fields
from akv.cli.sizing.model import Heads, Indexer, Layer, Model, State

# Layer kinds by name. The single characters come from Nemotron-H's pattern. None is a layer without a cache.
_HYBRID_LAYERS = {
    **dict.fromkeys(("full_attention", "attention", "*"), Layer.FULL),
    **dict.fromkeys(("linear_attention", "mamba", "conv", "M"), Layer.STATE),
    **dict.fromkeys(("mlp", "moe", "-", "E")),
}
_SPARSE_LAYERS = _HYBRID_LAYERS | dict.fromkeys(
    ("indexed_attention", "deepseek_sparse_attention"), Layer.FULL
)
_NVFP4_KEY_BYTES = 72


def delta_net(fields: Fields, kinds: dict[str, Layer | None] = _HYBRID_LAYERS) -> Model:
    """Parse a model that mixes attention layers with Gated DeltaNet layers."""
    state = State(
        fields.number("linear_num_value_heads"),
        fields.number("linear_value_head_dim"),
        fields.number("linear_num_key_heads"),
        fields.number("linear_key_head_dim"),
        fields.number("linear_conv_kernel_dim"),
        is_float32=fields.get("mamba_ssm_dtype") == "float32",
    )
    if fields.get("layer_types"):
        return build_model(fields, _hybrid_layers(fields, kinds), parse_heads(fields), state)
    layers = interleave(fields, Layer.STATE, fields.number("full_attention_interval", 4))
    return build_model(fields, layers, parse_heads(fields), state)


def alice(fields: Fields) -> Model:
    """Parse Alice AI, which has the configuration of Qwen3-Next, but always a 32-bit state."""
    return delta_net(fields.updated({"mamba_ssm_dtype": "float32"}))


def qwen4(fields: Fields) -> Model:
    """Parse Qwen4, which adds pooled 16-bit index keys, and a convolution over its n-gram embeddings."""
    model = delta_net(fields, _SPARSE_LAYERS)
    if fields.get("indexer_n_heads"):
        key_bytes = 2 * fields.number("indexer_head_dim")
        indexer = Indexer(key_bytes, fields.number("indexer_compress_ratio"), is_replicated=False)
        model = replace(model, indexers=Counter({indexer: model.layers[Layer.FULL]}))
    if not fields.get("ple_layer_ids"):
        return model
    channels = fields.number("hidden_size") * fields.number("hc_count")
    history = (fields.number("ple_conv_kernel_size") - 1) * fields.number("ngram_size")
    embeddings = Counter({_replicated_state(channels * history): len(fields.sequence("ple_layer_ids"))})
    return replace(model, states=model.states + embeddings)


def kimi_linear(fields: Fields) -> Model:
    """Parse Kimi Linear, which mixes MLA with Kimi Delta Attention. Kimi K3.1 adds an indexer to the MLA."""
    linear = fields.nested("linear_attn_config")
    recurrent = linear.sequence("kda_layers")  # This list counts the layers from 1.
    layers = [Layer.STATE if number + 1 in recurrent else Layer.FULL for number in range(fields.depth)]
    model = latent_model(fields, layers, _kimi_state(linear))
    if not fields.get("dsa_config"):
        return model
    indexer = Indexer(fields.nested("dsa_config").number("index_head_dim", 64) + SCALE_BYTES)
    indexers = Counter({indexer: model.layers[Layer.FULL]})
    return replace(model, indexers=indexers, prefers_fp8=True, block_multiple=64, packing_ranks=16)


def glm5_next(fields: Fields) -> Model:
    """Parse GLM-5.3-Flash, which mixes Kimi Delta Attention with sparse MLA that pools its index keys."""
    saved = fields.aliased(
        num_heads="linear_num_heads",
        head_dim="linear_head_dim",
        short_conv_kernel_size="linear_conv_kernel_dim",
    )
    state = _kimi_state(saved.updated(fields.nested("linear_attn_config").values))
    model = latent_model(fields, _hybrid_layers(fields, _SPARSE_LAYERS), state)
    indexer = Indexer(fields.number("index_head_dim") + SCALE_BYTES, fields.number("index_kpool"))
    return replace(
        model,
        indexers=Counter({indexer: model.layers[Layer.FULL]}),
        block_multiple=math.lcm(model.block_multiple, 32 * indexer.ratio),  # A page has at least 32 keys.
    )


def ling2_5(fields: Fields) -> Model:
    """Parse Ling 2.5, which mixes MLA with linear attention that has no convolution."""
    heads = parse_heads(fields.updated({"num_key_value_heads": None}))
    state = State(heads.count, heads.value_dim, heads.count, heads.key_dim, conv_kernel=1)
    return latent_model(fields, interleave(fields, Layer.STATE, fields.number("layer_group_size")), state)


def ling3(fields: Fields) -> Model:
    """Parse Ling 3, which mixes MLA with Kimi Delta Attention. An incomplete last period has only MLA."""
    period = fields.number("layer_group_size")
    incomplete = fields.depth % period
    layers = interleave(fields, Layer.STATE, period)[: fields.depth - incomplete] + [Layer.FULL] * incomplete
    return latent_model(fields, layers, _kimi_state(fields.aliased(num_heads="num_attention_heads")))


def nemotron4(fields: Fields) -> Model:
    """Parse Nemotron 4, which mixes sparse attention with Gated DeltaProduct layers."""
    state = State(
        fields.number("gdp_num_heads"),
        fields.number("gdp_head_dim"),
        fields.number("gdp_num_groups"),
        fields.number("gdp_key_head_dim"),
        fields.number("gdp_conv_kernel"),
        is_float32=True,
        updates=fields.number("gdp_num_householder"),
    )
    model = build_model(fields, _hybrid_layers(fields), parse_heads(fields), state)
    is_nvfp4 = fields.get("sdsa_indexer_dtype") == "nvfp4"
    indexer = Indexer(_NVFP4_KEY_BYTES if is_nvfp4 else 2 * fields.number("index_head_dim"))
    indexers = Counter({indexer: model.layers[Layer.FULL]})
    return replace(model, indexers=indexers, block_multiple=64, packing_ranks=1)


def nemotron_h(fields: Fields) -> Model:
    """Parse Nemotron-H, in which a layer is attention, Mamba-2 or only a feed-forward network."""
    state = State(
        fields.number("mamba_num_heads"),
        fields.number("mamba_head_dim"),
        fields.number("n_groups"),
        fields.number("ssm_state_size"),
        fields.number("conv_kernel"),
        is_float32=fields.get("mamba_ssm_cache_dtype") in (None, "float32"),
    )
    return build_model(fields, _hybrid_layers(fields), parse_heads(fields), state)


def granite_hybrid(fields: Fields) -> Model:
    """Parse a Granite model that mixes attention layers with Mamba-2 layers."""
    layers = _hybrid_layers(fields)
    return build_model(
        fields, layers, parse_heads(fields), _mamba_state(fields) if Layer.STATE in layers else None
    )


def falcon_h1(fields: Fields) -> Model:
    """Parse Falcon-H1, in which each layer has both attention and Mamba-2."""
    return build_model(
        fields, [Layer.FULL, Layer.STATE] * fields.depth, parse_heads(fields), _mamba_state(fields)
    )


def mamba2(fields: Fields) -> Model:
    """Parse Mamba-2, which has no attention."""
    names = ("num_heads", "head_dim", "n_groups", "state_size", "conv_kernel")
    heads, head_dim, groups, state_dim, kernel = map(fields.number, names)
    state = State(heads, head_dim, groups, state_dim, kernel)
    return build_model(fields, [Layer.STATE] * fields.depth, Heads(0, 0, 0), state)


def zamba2(fields: Fields) -> Model:
    """Parse Zamba2, in which every layer has Mamba-2, and some layers also have attention."""
    fields = fields.aliased(
        mamba_n_heads="n_mamba_heads",
        mamba_d_head="mamba_headdim",
        mamba_n_groups="mamba_ngroups",
    )
    hybrid = fields.per_layer("layers_block_type", {"mamba": 0, "linear_attention": 0, "hybrid": 1})
    layers = [Layer.STATE] * len(hybrid) + [Layer.FULL] * sum(hybrid)
    heads = parse_heads(fields.updated({"head_dim": fields.number("attention_head_dim")}))
    return build_model(fields, layers, heads, _mamba_state(fields))


def zaya(fields: Fields) -> Model:
    """Parse ZAYA1. Each layer also keeps its latest queries, keys and values, and each rank has all heads."""
    heads = replace(parse_heads(fields), is_sharded=False)
    history = fields.number("cca_time0") + fields.number("cca_time1") - 2
    channels = (fields.number("num_attention_heads") + heads.count) * heads.key_dim
    state = _replicated_state(history * channels + heads.count * heads.value_dim // 2)
    layers = fields.per_layer("layer_types", {"hybrid": Layer.FULL, "hybrid_sliding": Layer.WINDOW})
    return build_model(fields, layers + [Layer.STATE] * len(layers), heads, state)


def lfm2(fields: Fields) -> Model:
    """Parse LFM2 or LFM3, which mix attention layers with short convolutions."""
    state = State(fields.number("hidden_size"), 1, 0, 0, fields.number("conv_L_cache"))
    if fields.get("layer_types"):
        layers = _hybrid_layers(fields, _HYBRID_LAYERS | {"sliding_attention": Layer.WINDOW})
        return build_model(fields, layers, parse_heads(fields), state)
    full = fields.sequence("full_attn_idxs")
    layers = [Layer.FULL if number in full else Layer.STATE for number in range(fields.depth)]
    return build_model(fields, layers, parse_heads(fields), state)


def _kimi_state(fields: Fields) -> State:
    heads = fields.number("num_heads")
    head_dim = fields.number("head_dim")
    return State(heads, head_dim, heads, head_dim, fields.number("short_conv_kernel_size"), is_float32=True)


def _replicated_state(elements: int) -> State:
    return State(elements, 1, 0, 0, conv_kernel=2, is_replicated=True)


def _mamba_state(fields: Fields) -> State:
    return State(
        fields.number("mamba_n_heads"),
        fields.number("mamba_d_head"),
        fields.number("mamba_n_groups"),
        fields.number("mamba_d_state"),
        fields.number("mamba_d_conv"),
    )


def _hybrid_layers(fields: Fields, kinds: dict[str, Layer | None] = _HYBRID_LAYERS) -> list[Layer]:
    names = ("layer_types", "layers_block_type", "hybrid_override_pattern")
    name = next(filter(fields.get, names), names[0])
    return [kind for kind in fields.per_layer(name, kinds) if kind]
