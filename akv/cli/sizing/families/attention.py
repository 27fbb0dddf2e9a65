"""The families whose layers all have ordinary attention heads."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

from akv.cli.sizing.families.base import MAX_CONTEXT, build_model, interleave, parse_heads
from akv.cli.sizing.fields import MAX_LAYERS, Fields, section
from akv.cli.sizing.model import Convolution, Heads, Indexer, Layer, Model

_ATTENTION_LAYERS = {"full_attention": Layer.FULL, "sliding_attention": Layer.WINDOW}


def attention(fields: Fields) -> Model:
    """Parse a model whose layers all have the same heads, and may have a sliding window."""
    return build_model(fields, _unshared(fields, _attention_layers(fields)), parse_heads(fields))


def cohere2(fields: Fields) -> Model:
    """Parse Cohere 2, whose configured window size excludes the current token."""
    model = attention(fields)
    return replace(model, window=model.window + 1) if model.window else model


def gpt2(fields: Fields) -> Model:
    """Parse a model whose configuration has the names of GPT-2 or Falcon, and may have a single KV head."""
    fields = fields.aliased(num_hidden_layers="n_layer", num_attention_heads="n_head", hidden_size="n_embd")
    count = None
    if fields.get("new_decoder_architecture"):
        count = fields.get("num_kv_heads")
    elif fields.get("multi_query"):
        count = 1
    return attention(fields.aliased(hidden_size="n_embed").updated({"num_key_value_heads": count}))


def falcon(fields: Fields) -> Model:
    """Parse Falcon, to whose attention layers vLLM does not pass the cache's dtype."""
    return replace(gpt2(fields), ignores_fp8=True)


def chatglm(fields: Fields) -> Model:
    """Parse ChatGLM, whose configuration has its own names for the layers and the heads."""
    count = fields.number("multi_query_group_num") if fields.get("multi_query_attention") else None
    return attention(fields.aliased(num_hidden_layers="num_layers").updated({"num_key_value_heads": count}))


def mbart(fields: Fields) -> Model:
    """Parse Nemotron Parse, whose language model is the decoder of mBART."""
    names = {"num_hidden_layers": "decoder_layers", "num_attention_heads": "decoder_attention_heads"}
    decoder = fields.aliased(hidden_size="d_model", **names)
    return attention(decoder.updated({"num_key_value_heads": None}))


def minicpm3(fields: Fields) -> Model:
    """Parse MiniCPM3, whose latent vectors vLLM expands to ordinary heads."""
    head_dim = fields.number("qk_nope_head_dim") + fields.number("qk_rope_head_dim")
    return attention(fields.updated({"head_dim": head_dim, "num_key_value_heads": None}))


def pangu_sinks(fields: Fields) -> Model:
    """Parse openPangu Pro MoE v2, whose values are narrower than its keys."""
    key_dim = fields.number("qk_nope_dim") + fields.number("qk_rope_dim")
    heads = Heads(fields.number("num_key_value_heads"), key_dim, fields.number("v_channels"))
    return build_model(fields, [Layer.FULL] * fields.depth, heads)


def rnj1(fields: Fields) -> Model:
    """Parse Rnj-1, which has the configuration of Gemma 3, but a window only in its chunked layers."""
    kinds = dict.fromkeys(_ATTENTION_LAYERS, Layer.FULL) | {"chunked_attention": Layer.WINDOW}
    return build_model(fields, fields.per_layer("layer_types", kinds), parse_heads(fields))


def ergo(fields: Fields) -> Model:
    """Parse Ergo, whose configuration has its own names for the window and its period."""
    layers = interleave(fields, Layer.WINDOW, fields.number("global_attention_every_n_layers"))
    return build_model(fields.aliased(sliding_window="local_attention_window"), layers, parse_heads(fields))


def domyn_edge(fields: Fields) -> Model:
    """Parse Domyn Edge, which lists the earlier and the later tokens that each layer sees, or -1 for all."""
    pairs = fields.sequence("window_sizes")
    reaches = [pair[0] if isinstance(pair, list) and pair else pair for pair in pairs]
    model = _with_windows(fields, [None if reach == -1 else reach for reach in reaches])
    return replace(model, window=model.window + 1) if model.window else model


def plamo3(fields: Fields) -> Model:
    """Parse PLaMo 3, whose configuration has either each layer's window, or one window and its period."""
    if fields.get("interleaved_sliding_window"):
        return _with_windows(fields, fields.sequence("interleaved_sliding_window"))
    return attention(fields.aliased(sliding_window="window_size"))


def loop_coder(fields: Fields) -> Model:
    """Parse IQuest-Coder Loop, which runs its layers repeatedly, with a window after the first pass."""
    repeats = fields.number("loop_num", 2, MAX_LAYERS) - 1
    layers = [Layer.FULL, *[Layer.WINDOW] * repeats] * fields.depth
    window = fields.number("loop_window_size", 64)
    return build_model(fields.updated({"sliding_window": window}), layers, parse_heads(fields))


def dory(fields: Fields) -> Model:
    """Parse Dory, whose middle layers run repeatedly, and may have a cache for each pass."""
    layers = fields.per_layer("layer_types", {**_ATTENTION_LAYERS, "mlp": None})
    if fields.get("recurrent_kv_cache_mode") == "per_loop":
        start = fields.number("n_input_layers", 0)
        looped = layers[start : start + fields.number("n_recurrent_layers")]
        layers += looped * (fields.number("n_recurrent_loops", limit=MAX_LAYERS) - 1)
    return build_model(fields, filter(None, layers), parse_heads(fields))


def inkling(fields: Fields, *, replicates_hidden: bool = False) -> Model:
    """Parse Inkling, which caches the inputs of each layer's convolutions as a second, short window."""
    if fields.get("local_layer_ids"):
        local = fields.sequence("local_layer_ids")
        layers = [Layer.WINDOW if number in local else Layer.FULL for number in range(fields.depth)]
    else:
        layers = fields.per_layer("layer_types", {"hybrid": Layer.FULL, "hybrid_sliding": Layer.WINDOW})
    repeated = []
    if fields.get("loop_config"):
        loop = fields.nested("loop_config")
        core = layers[loop.number("core_start", 0) : loop.number("core_end")]
        repeated = core * (loop.number("num_passes", limit=MAX_LAYERS) - 1)

    fields = fields.aliased(sliding_window="sliding_window_size", sconv_kernel_size="conv_kernel_size")
    cached = layers if fields.get("loop_share_cache") else layers + repeated
    model = build_model(fields, cached, parse_heads(fields))
    heads = model.heads
    if Layer.WINDOW in heads:
        local_fields = fields.aliased(num_key_value_heads="swa_num_key_value_heads", head_dim="swa_head_dim")
        heads = heads | {Layer.WINDOW: parse_heads(local_fields)}
    convolution = Convolution(
        Counter(layers + repeated),
        fields.number("sconv_kernel_size"),
        fields.number("hidden_size"),
        replicates_hidden,
    )
    return replace(model, heads=heads, convolution=convolution)


def inkling2(fields: Fields) -> Model:
    """Parse Inkling 2, in which every rank caches the whole hidden state for the convolutions."""
    return inkling(fields, replicates_hidden=True)


def step(fields: Fields) -> Model:
    """Parse a Step model, whose configuration calls the KV heads attention groups."""
    return attention(fields.aliased(num_key_value_heads="num_attention_groups"))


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
        own = parse_heads(fields.updated(section(overrides, str(number))))
        if heads.setdefault(kind, own) != own:
            raise fields.error(f"its {kind} layers differ in their heads")
    return replace(build_model(fields, layers, parse_heads(fields)), heads=heads)


def llama4(fields: Fields) -> Model:
    """Parse Llama 4, whose layers with rotary embeddings attend only within an attention chunk."""
    chunk = fields.number("attention_chunk_size", 0)
    local = Layer.CHUNKED if chunk else Layer.FULL
    if fields.get("no_rope_layers"):
        layers = fields.per_layer("no_rope_layers", {"0": Layer.FULL, "1": local})
    else:
        layers = interleave(fields, local, fields.number("no_rope_layer_interval", 4))
    return replace(build_model(fields, layers, parse_heads(fields)), window=chunk)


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
    return replace(build_model(fields, layers, parse_heads(fields)), heads=heads)


def nemotron_nas(fields: Fields) -> Model:
    """Parse Nemotron-NAS, in which some layers have no attention."""
    blocks = (block if isinstance(block, dict) else {} for block in fields.sequence("block_configs"))
    layers = (fields.updated(section(block, "attention")) for block in blocks)
    group_sizes = [layer.number("n_heads_in_group") for layer in layers if not layer.get("no_op")]
    if len(set(group_sizes)) != 1:
        raise fields.error("its layers differ in their heads")
    count = max(1, fields.number("num_attention_heads") // group_sizes[0])
    heads = parse_heads(fields.updated({"num_key_value_heads": count}))
    return build_model(fields, [Layer.FULL] * len(group_sizes), heads)


def minimax_m3(fields: Fields) -> Model:
    """Parse MiniMax M3, whose sparse layers cache a 16-bit index key in addition to ordinary KV."""
    sparse = fields.updated(fields.nested("sparse_attention_config").values)
    if fields.get("layer_types"):
        indexed = fields.per_layer("layer_types", {"full_attention": False, "minimax_m3_sparse": True})
    else:
        indexed = sparse.per_layer("sparse_attention_freq", {"0": False, "1": True})
    key_bytes = 2 * (sparse.number("sparse_index_dim", 0) or fields.number("index_head_dim"))
    return replace(
        build_model(fields, [Layer.FULL] * len(indexed), parse_heads(fields)),
        indexers=Counter({Indexer(key_bytes, is_replicated=False): sum(indexed)}),
        block_multiple=128,
    )


def _attention_layers(fields: Fields) -> list[Layer]:
    if fields.get("layer_types") is not None:
        return fields.per_layer("layer_types", _ATTENTION_LAYERS)
    window = fields.number("sliding_window", 0) if fields.values.get("use_sliding_window", True) else 0
    if not 0 < window < fields.number("max_position_embeddings", MAX_CONTEXT, MAX_CONTEXT):
        return [Layer.FULL] * fields.depth
    if period := fields.number("sliding_window_pattern", 0):
        return interleave(fields, Layer.WINDOW, period)
    if fields.get("use_sliding_window") and fields.model_type not in ("qwen2", "qwen3"):
        raise fields.error("it has sliding windows, but config.json does not list its layer_types")
    full = fields.number("max_window_layers", 0)
    return [Layer.FULL if number < full else Layer.WINDOW for number in range(fields.depth)]


def _with_windows(fields: Fields, windows: list[object]) -> Model:
    """Return a model whose layers have these windows, or full attention for None."""
    sizes = [window for window in windows if window is not None]
    if any(size != sizes[0] for size in sizes):
        raise fields.error("its layers differ in their windows")
    layers = [Layer.FULL if window is None else Layer.WINDOW for window in windows]
    fields = fields.updated({"sliding_window": next(iter(sizes), None)})
    return build_model(fields, layers, parse_heads(fields))


def _unshared(fields: Fields, layers: list[Layer]) -> list[Layer]:
    """Return `layers` without the final layers that reuse the KV cache of earlier layers."""
    return layers[: len(layers) - fields.number("num_kv_shared_layers", 0, limit=len(layers))]
