"""Derives a `Model` from a `config.json`, with one function for each family of models."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import replace

from akv.cli.sizing.compressed import BLOCK_TOKENS, HEAD_DIM, HEAVY_RATIO, SPARSE_RATIO
from akv.cli.sizing.fields import Fields, section
from akv.cli.sizing.model import Heads, Layer, Model, State

_ATTENTION_LAYERS = {"full_attention": Layer.FULL, "sliding_attention": Layer.WINDOW}
# Layer kinds by name. The single characters come from Nemotron-H's pattern. None is a layer without a cache.
_HYBRID_LAYERS = {
    **dict.fromkeys(("full_attention", "attention", "*"), Layer.FULL),
    **dict.fromkeys(("linear_attention", "mamba", "conv", "M"), Layer.STATE),
    **dict.fromkeys(("mlp", "moe", "-", "E")),
}
_SCALE_BYTES = 4  # Size of the scale that follows each 8-bit key of DeepSeek's indexer.
_MAX_CONTEXT = 1 << 40


def attention(fields: Fields) -> Model:
    """Parse a model whose layers all have the same heads, and may have a sliding window."""
    return _model(fields, _unshared(fields, _attention_layers(fields)), _heads(fields))


def cohere2(fields: Fields) -> Model:
    """Parse Cohere 2, whose configured window size excludes the current token."""
    model = attention(fields)
    return replace(model, window=model.window + 1) if model.window else model


def step(fields: Fields) -> Model:
    """Parse a Step model, whose configuration calls the KV heads attention groups."""
    groups = fields.number("num_attention_groups", 0) or fields.number("num_key_value_heads")
    return attention(fields.updated({"num_key_value_heads": groups}))


def gemma4(fields: Fields) -> Model:
    """Parse Gemma 4, whose full-attention layers have wider and often fewer heads.

    The last layer always has full attention.
    """
    layers = [*_attention_layers(fields)[:-1], Layer.FULL]
    wide = {"head_dim": fields.number("global_head_dim", 512)}
    if fields.get("attention_k_eq_v") and (count := fields.number("num_global_key_value_heads", 0)):
        wide["num_key_value_heads"] = count
    overrides = {str(number): wide for number, kind in enumerate(layers) if kind is Layer.FULL}
    if "per_layer_config" in fields.values:  # transformers writes this field when it saves the model.
        saved = fields.nested("per_layer_config").values
        overrides = {number.lstrip("0") or "0": values for number, values in saved.items()}

    heads: dict[Layer, Heads] = {}
    layers = _unshared(fields, layers)
    for number, kind in enumerate(layers):
        own = _heads(fields.updated(section(overrides, str(number))))
        if heads.setdefault(kind, own) != own:
            raise fields.error(f"its {kind} layers differ in their heads")
    return replace(_model(fields, layers, _heads(fields)), heads=heads)


def llama4(fields: Fields) -> Model:
    """Parse Llama 4, whose layers with rotary embeddings attend only within an attention chunk."""
    chunk = fields.number("attention_chunk_size", 0)
    local = Layer.CHUNKED if chunk else Layer.FULL
    if fields.get("no_rope_layers"):
        layers = fields.per_layer("no_rope_layers", {"0": Layer.FULL, "1": local})
    else:
        layers = _interleave(fields, local, fields.number("no_rope_layer_interval", 4))
    return replace(_model(fields, layers, _heads(fields)), window=chunk)


def mimo_v2(fields: Fields) -> Model:
    """Parse MiMo V2, whose values are narrower than its keys, and whose heads differ by kind of layer."""
    layers = fields.per_layer("hybrid_layer_pattern", {"0": Layer.FULL, "1": Layer.WINDOW})
    heads = {}
    for kind in dict.fromkeys(layers):
        prefix = "swa_" if kind is Layer.WINDOW else ""
        key_dim = fields.number(f"{prefix}head_dim")
        value_dim = fields.number(f"{prefix}v_head_dim", key_dim)
        heads[kind] = Heads(fields.number(f"{prefix}num_key_value_heads"), key_dim, value_dim)
    fields = fields.updated({"sliding_window": fields.number("sliding_window_size")})
    return replace(_model(fields, layers, _heads(fields)), heads=heads)


def nemotron_nas(fields: Fields) -> Model:
    """Parse Nemotron-NAS, in which some layers have no attention."""
    blocks = (block if isinstance(block, dict) else {} for block in fields.sequence("block_configs"))
    layers = (fields.updated(section(block, "attention")) for block in blocks)
    group_sizes = [layer.number("n_heads_in_group") for layer in layers if not layer.get("no_op")]
    if len(set(group_sizes)) != 1:
        raise fields.error("its layers differ in their heads")
    count = max(1, fields.number("num_attention_heads") // group_sizes[0])
    heads = _heads(fields.updated({"num_key_value_heads": count}))
    return _model(fields, [Layer.FULL] * len(group_sizes), heads)


def minimax_m3(fields: Fields) -> Model:
    """Parse MiniMax M3, whose sparse layers cache a 16-bit index key in addition to ordinary KV."""
    sparse = fields.updated(fields.nested("sparse_attention_config").values)
    if fields.get("layer_types"):
        indexed = fields.per_layer("layer_types", {"full_attention": False, "minimax_m3_sparse": True})
    else:
        indexed = sparse.per_layer("sparse_attention_freq", {"0": False, "1": True})
    return replace(
        _model(fields, [Layer.FULL] * len(indexed), _heads(fields)),
        indexers=sum(indexed),
        index_key_bytes=2 * (sparse.number("sparse_index_dim", 0) or fields.number("index_head_dim")),
        block_multiple=128,
    )


def latent(fields: Fields) -> Model:
    """Parse a model with multi-head latent attention (MLA), including DeepSeek V3.2's sparse variant."""
    model = _latent_model(fields, [Layer.FULL] * fields.depth)
    if not fields.get("index_topk"):
        return model
    key_bytes = fields.number("index_head_dim") + _SCALE_BYTES
    return replace(model, indexers=_count_indexers(fields), index_key_bytes=key_bytes, block_multiple=64)


def longcat(fields: Fields) -> Model:
    """Parse LongCat, which has two MLA blocks per layer."""
    return latent(fields.updated({"num_hidden_layers": 2 * fields.number("num_layers")}))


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
    return replace(
        _model(fields, [Layer.WINDOW] * len(ratios), Heads(1, 0, HEAD_DIM)),
        is_mla=True,
        indexers=compressed[SPARSE_RATIO],
        index_key_bytes=fields.number("index_head_dim") + _SCALE_BYTES,
        compressed=compressed,
        block_multiple=BLOCK_TOKENS,
    )


def delta_net(fields: Fields) -> Model:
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
        return _model(fields, _hybrid_layers(fields), _heads(fields), state)
    layers = _interleave(fields, Layer.STATE, fields.number("full_attention_interval", 4))
    return _model(fields, layers, _heads(fields), state)


def kimi_linear(fields: Fields) -> Model:
    """Parse Kimi Linear, which mixes MLA with Kimi Delta Attention. `kda_layers` counts layers from 1."""
    linear = fields.nested("linear_attn_config")
    heads = linear.number("num_heads")
    head_dim = linear.number("head_dim")
    state = State(heads, head_dim, heads, head_dim, linear.number("short_conv_kernel_size"), is_float32=True)
    recurrent = linear.sequence("kda_layers")
    layers = [Layer.STATE if number + 1 in recurrent else Layer.FULL for number in range(fields.depth)]
    return replace(_latent_model(fields, layers, state), block_multiple=128)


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
    return _model(fields, _hybrid_layers(fields), _heads(fields), state)


def granite_hybrid(fields: Fields) -> Model:
    """Parse a Granite model that mixes attention layers with Mamba-2 layers."""
    layers = _hybrid_layers(fields)
    return _model(fields, layers, _heads(fields), _mamba_state(fields) if Layer.STATE in layers else None)


def falcon_h1(fields: Fields) -> Model:
    """Parse Falcon-H1, in which each layer has both attention and Mamba-2."""
    return _model(fields, [Layer.FULL, Layer.STATE] * fields.depth, _heads(fields), _mamba_state(fields))


def lfm2(fields: Fields) -> Model:
    """Parse LFM2, which mixes attention layers with short convolutions."""
    state = State(fields.number("hidden_size"), 1, 0, 0, fields.number("conv_L_cache"))
    if fields.get("layer_types"):
        return _model(fields, _hybrid_layers(fields), _heads(fields), state)
    full = fields.sequence("full_attn_idxs")
    layers = [Layer.FULL if number in full else Layer.STATE for number in range(fields.depth)]
    return _model(fields, layers, _heads(fields), state)


def _model(fields: Fields, kinds: Iterable[Layer], heads: Heads, state: State | None = None) -> Model:
    layers = Counter(kinds)
    if layers.keys() <= {Layer.STATE}:
        raise fields.error("it has no attention layers")
    return Model(
        fields.model_type,
        Counter({kind: layers[kind] for kind in Layer if kind in layers}),
        heads={kind: heads for kind in layers if kind is not Layer.STATE},
        context=fields.number("max_position_embeddings", 0, _MAX_CONTEXT),
        window=fields.number("sliding_window") if Layer.WINDOW in layers else 0,
        state=state if Layer.STATE in layers else None,
    )


def _latent_model(fields: Fields, kinds: Iterable[Layer], state: State | None = None) -> Model:
    heads = Heads(1, fields.number("qk_rope_head_dim"), fields.number("kv_lora_rank"))
    return replace(_model(fields, kinds, heads, state), is_mla=True)


def _heads(fields: Fields) -> Heads:
    # An explicit null means one KV head per query head. An omitted field's default depends on the model type.
    is_ungrouped = fields.values.get("num_key_value_heads", 0) is None
    count = fields.number("num_attention_heads" if is_ungrouped else "num_key_value_heads")
    head_dim = fields.number("head_dim", 0)
    if not head_dim:
        head_dim = max(1, fields.number("hidden_size") // fields.number("num_attention_heads"))
    return Heads(count, head_dim, head_dim)


def _mamba_state(fields: Fields) -> State:
    return State(
        fields.number("mamba_n_heads"),
        fields.number("mamba_d_head"),
        fields.number("mamba_n_groups"),
        fields.number("mamba_d_state"),
        fields.number("mamba_d_conv"),
    )


def _attention_layers(fields: Fields) -> list[Layer]:
    if fields.get("layer_types") is not None:
        return fields.per_layer("layer_types", _ATTENTION_LAYERS)
    window = fields.number("sliding_window", 0) if fields.values.get("use_sliding_window", True) else 0
    if not 0 < window < fields.number("max_position_embeddings", _MAX_CONTEXT, _MAX_CONTEXT):
        return [Layer.FULL] * fields.depth
    if period := fields.number("sliding_window_pattern", 0):
        return _interleave(fields, Layer.WINDOW, period)
    if fields.get("use_sliding_window") and fields.model_type not in ("qwen2", "qwen3"):
        raise fields.error("it has sliding windows, but config.json does not list its layer_types")
    full = fields.number("max_window_layers", 0)
    return [Layer.FULL if number < full else Layer.WINDOW for number in range(fields.depth)]


def _hybrid_layers(fields: Fields) -> list[Layer]:
    names = ("layer_types", "layers_block_type", "hybrid_override_pattern")
    name = next(filter(fields.get, names), names[0])
    return [kind for kind in fields.per_layer(name, _HYBRID_LAYERS) if kind]


def _interleave(fields: Fields, kind: Layer, period: int) -> list[Layer]:
    """Return layers of `kind`, with full attention at the end of each period."""
    return [kind if (number + 1) % period else Layer.FULL for number in range(fields.depth)]


def _unshared(fields: Fields, layers: list[Layer]) -> list[Layer]:
    """Return `layers` without the final layers that reuse the KV cache of earlier layers."""
    return layers[: len(layers) - fields.number("num_kv_shared_layers", 0, limit=len(layers))]


def _count_indexers(fields: Fields) -> int:
    """Count the layers with an indexer. A layer that reuses an earlier layer's token selection has none."""
    if fields.get("indexer_types"):
        return sum(fields.per_layer("indexer_types", {"full": True, "shared": False}))
    if fields.get("index_topk_pattern"):
        return fields.depth - fields.sequence("index_topk_pattern")[: fields.depth].count("S")
    leading = fields.number("index_skip_topk_offset", 0) if "index_skip_topk_offset" in fields.values else 2
    leading = min(leading, fields.depth)
    return leading + (fields.depth - leading) // fields.number("index_topk_freq", 1)
