"""The values that `AkvConnector` stores for a model, by the rules of vLLM 0.36.

vLLM splits the layers into KV cache groups of one kind. Unless the model has indexers, it also brings each
layer's page to a common size. The connector stores consecutive blocks of one group as a chunk.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace

from akv_client.connector_options import DEFAULT_CHECKPOINT_INTERVAL
from akv_client.vllm.chunks.checkpoints import PREFILL_STRIDE
from akv_client.vllm.chunks.geometry import Group, Kind, choose_chunk_tokens

from akv.cli.sizing.compressed import compressed_bytes
from akv.cli.sizing.model import Convolution, Heads, Layer, Model, State

DTYPE_BYTES = {"bfloat16": 2, "float16": 2, "fp8": 1, "fp8_e4m3": 1, "fp8_e5m2": 1, "float32": 4}

_DIMENSIONS_PER_SCALE = 128
_KINDS = {
    Layer.FULL: Kind.FULL,
    Layer.WINDOW: Kind.SLIDING,
    Layer.CHUNKED: Kind.LOCAL,
    Layer.STATE: Kind.STATE,
}


@dataclass(frozen=True)
class Engine:
    """The settings of vLLM and of the connector, with their defaults."""

    kv_cache_dtype: str = "bfloat16"
    tensor_parallel_size: int = 1
    block_size: int = 64
    checkpoint_interval: int = DEFAULT_CHECKPOINT_INTERVAL
    max_num_batched_tokens: int = 8192
    chunk_tokens: int | None = None


@dataclass(frozen=True)
class Layout:
    """The chunks of a model.

    Full-attention groups store every block of a prompt. Trailing groups, which hold windows or states, store
    only checkpoints: the last blocks before each position at which a prompt can resume.

    Attributes:
        block_tokens: The tokens per chunk. In this package, a block is a piece of a prompt of this length.
        chunk_bytes: The size of a chunk, summed over all tensor parallel ranks. A hybrid model has chunks of
            several sizes. This field is then their greatest common divisor, and the unit of all chunk counts.
        full_chunks: Chunks per block of all full-attention groups.
        trailing_chunks: Chunks per block of all trailing groups.
        checkpoint_blocks: Blocks per checkpoint: the length of the window, or 1 for a recurrent state.
        interval_blocks: Blocks between periodic checkpoints, or 0 for none.
        step_blocks: Blocks per prefill step for a model with recurrent states, which can be checkpointed only
            at the end of a step. 0 for other models.
        local_blocks: The period of chunked local attention in blocks, or 0 for a model without such layers.
    """

    block_tokens: int
    chunk_bytes: int
    full_chunks: int
    trailing_chunks: int = 0
    checkpoint_blocks: int = 0
    interval_blocks: int = 0
    step_blocks: int = 0
    local_blocks: int = 0

    def first_needed(self, end: int) -> int:
        """Return the first block of the checkpoint at `end` blocks, or `end` if the checkpoint is empty."""
        return end - (end % self.local_blocks if self.local_blocks else self.checkpoint_blocks)

    @property
    def stride_blocks(self) -> int:
        """Blocks between the checkpoints of a long prefill, or 0 for none."""
        stride = PREFILL_STRIDE * self.interval_blocks
        if stride and self.step_blocks:
            return max(1, stride // self.step_blocks) * self.step_blocks
        return stride

    def checkpoints(self, start: int, junction: int, tokens: int) -> list[int]:
        """Return the ascending positions, in blocks, of the checkpoints that a prefill writes.

        Args:
            start: The number of blocks that were restored.
            junction: The number of blocks whose full-attention chunks were cached, at least `start`.
            tokens: The length of the prompt.
        """
        ends = {junction, tokens // self.block_tokens}
        if not self.step_blocks:
            # A repeated prompt must recompute its last token, so it needs a checkpoint before that token.
            ends.add((tokens - 1) // self.block_tokens)
        if stride := self.stride_blocks:
            # Find the last multiple of the interval at which a step can end. vLLM does not end a step just
            # before a prompt's last token, so at least two tokens must follow.
            last = (tokens - 2) // self.block_tokens // self.interval_blocks * self.interval_blocks
            ends.add(last)
            if self.step_blocks:
                ends.update(range(start, min(junction, last), stride), range(junction, last, stride))
            else:
                ends.update(range(0, last, stride))
        return sorted(end for end in ends if end > start)

    @property
    def bytes_per_token(self) -> float:
        """Bytes stored per token of a long prompt, with its periodic checkpoints."""
        share = min(1, self.checkpoint_blocks / self.stride_blocks) if self.stride_blocks else 0
        return (self.full_chunks + share * self.trailing_chunks) * self.chunk_bytes / self.block_tokens

    @property
    def checkpoint_bytes(self) -> int:
        return self.trailing_chunks * self.checkpoint_blocks * self.chunk_bytes


@dataclass(frozen=True)
class _Cache:
    """Layers with equal pages.

    Attributes:
        page_bytes: One block of one layer on one rank.
        copies: The number of ranks that store their page. Of pages that vLLM declares equal, one is stored.
    """

    group: Group
    layers: int
    page_bytes: int
    copies: int

    def stored_bytes(self, tokens: int) -> int:
        return self.layers * self.copies * self.page_bytes * _divide_up(tokens, self.group.block_tokens)


def plan_layout(model: Model, engine: Engine) -> Layout:
    """Return the chunks that an engine stores.

    Raises:
        ValueError: vLLM would refuse the tensor parallel size or the dtype.
    """
    block_tokens = math.lcm(engine.block_size, model.block_multiple)
    if model.compressed:
        return _compressed_layout(model, engine, block_tokens)
    if model.states and model.heads:
        block_tokens = _block_for_states(model, engine, block_tokens)

    caches = list(_attention_caches(model, engine, block_tokens))
    if model.convolution:
        caches += _convolution_caches(model, model.convolution, engine)
    if not model.indexers:
        caches = _equalize_pages(caches)
    widest_page = 0 if model.packing_ranks else max((cache.page_bytes for cache in caches), default=0)
    for state, layers in model.states.items():
        page_bytes = max(widest_page, _state_bytes(state, engine))
        copies = 1 if state.is_replicated else engine.tensor_parallel_size
        caches.append(_Cache(Group(block_tokens, Kind.STATE), layers, page_bytes, copies))

    index_caches = list(_index_caches(model, engine, block_tokens))
    tokens = _chunk_tokens(engine, caches, index_caches)
    return _chunk_layout(model, engine, tokens, caches + index_caches)


def dense_layout(engine: Engine, block_tokens: int, bytes_per_token: int, ranks: int) -> Layout:
    """Return the chunks of a model with only full attention.

    Args:
        engine: Supplies the connector's `chunk_tokens` option.
        block_tokens: vLLM's block size.
        bytes_per_token: The size of one token's KV, summed over all layers and ranks.
        ranks: The number of ranks among which the KV is divided.
    """
    tokens = _dense_chunk_tokens(engine, block_tokens, block_tokens * bytes_per_token // ranks)
    return Layout(tokens, tokens * bytes_per_token, full_chunks=1)


def _dense_chunk_tokens(engine: Engine, block_tokens: int, rank_block_bytes: int) -> int:
    return choose_chunk_tokens({0: Group(block_tokens)}, {0: rank_block_bytes}, engine.chunk_tokens)


def _compressed_layout(model: Model, engine: Engine, block_tokens: int) -> Layout:
    if DTYPE_BYTES[engine.kv_cache_dtype] != 1:
        raise ValueError(f"vLLM keeps the KV cache of {model.model_type} in FP8; omit --kv-cache-dtype")
    history_bytes, checkpoint_bytes = compressed_bytes(model, block_tokens)
    tokens = _dense_chunk_tokens(engine, block_tokens, history_bytes)
    history_bytes *= tokens // block_tokens
    if not checkpoint_bytes:
        return Layout(tokens, history_bytes, full_chunks=1)
    unit = math.gcd(history_bytes, checkpoint_bytes)
    interval_blocks = _divide_up(engine.checkpoint_interval, tokens)
    return Layout(tokens, unit, history_bytes // unit, checkpoint_bytes // unit, 1, interval_blocks)


def _block_for_states(model: Model, engine: Engine, multiple: int) -> int:
    """Return the smallest block size whose attention pages have room for the recurrent states."""
    state_bytes = max(_state_bytes(state, engine) for state in model.states)
    token_bytes = max(_token_bytes(model, heads, engine) for heads in model.heads.values())
    if not model.packing_ranks:
        return multiple * _divide_up(state_bytes, multiple * token_bytes)

    ranks = engine.tensor_parallel_size
    multiple *= math.lcm(model.packing_ranks, ranks) // ranks
    attention_layers = model.layers[Layer.FULL]
    index_bytes = sum(layers * indexer.key_bytes for indexer, layers in model.indexers.items())
    states = _largest_group(model.states.total(), attention_layers)
    return multiple * _divide_up(
        states * state_bytes, multiple * (attention_layers * token_bytes + index_bytes)
    )


def _attention_caches(model: Model, engine: Engine, block_tokens: int) -> Iterator[_Cache]:
    copies = 1 if model.is_mla else engine.tensor_parallel_size
    for kind, heads in model.heads.items():
        # A sliding window includes the next token, whose KV a checkpoint does not have.
        window = {Layer.WINDOW: model.window - 1, Layer.CHUNKED: model.window}.get(kind, 0)
        page_bytes = block_tokens * _token_bytes(model, heads, engine)
        yield _Cache(Group(block_tokens, _KINDS[kind], window), model.layers[kind], page_bytes, copies)


def _index_caches(model: Model, engine: Engine, block_tokens: int) -> Iterator[_Cache]:
    for indexer, layers in model.indexers.items():
        copies = 1 if indexer.is_replicated else engine.tensor_parallel_size
        yield _Cache(Group(block_tokens), layers, block_tokens // indexer.ratio * indexer.key_bytes, copies)


def _convolution_caches(model: Model, convolution: Convolution, engine: Engine) -> Iterator[_Cache]:
    """Each head has a key, a value and two shares of the hidden state, padded to a power of two."""
    ranks = engine.tensor_parallel_size
    group = Group(convolution.kernel, Kind.SLIDING, convolution.kernel - 1)
    for kind, layers in convolution.layers.items():
        heads = model.heads[kind]
        if heads.count % ranks:
            raise ValueError(f"the tensor parallel size must divide the {heads.count} KV heads")
        own_heads = heads.count // ranks
        share = convolution.hidden_size // (own_heads if convolution.replicates_hidden else heads.count)
        width = 1 << (heads.key_dim + heads.value_dim + 2 * share - 1).bit_length()
        yield _Cache(group, layers, convolution.kernel * own_heads * width * DTYPE_BYTES["bfloat16"], ranks)


def _equalize_pages(caches: list[_Cache]) -> list[_Cache]:
    """Give a smaller page a longer block if that fills the largest page exactly, or else pad the page."""
    widest = max((cache.page_bytes for cache in caches), default=0)
    equalized = []
    for cache in caches:
        factor = 1 if widest % cache.page_bytes else widest // cache.page_bytes
        group = replace(cache.group, block_tokens=factor * cache.group.block_tokens)
        equalized.append(replace(cache, group=group, page_bytes=widest))
    return equalized


def _chunk_tokens(engine: Engine, caches: list[_Cache], index_caches: list[_Cache]) -> int:
    """Return the length of a chunk, which depends on the number of layers in vLLM's largest groups."""
    counts = [cache.layers for cache in caches]
    if index_caches:
        # The indexers join the first cache's group, which stays whole. The group size minimizes the padding.
        sizes = range(max(counts), counts[0] - 1, -1)
        group_layers = min(sizes, key=lambda size: sum(-count % size for count in counts))
    else:
        group_layers = max(counts) if max(counts) < 1.5 * min(counts) else min(counts)
    rank_bytes = [_largest_group(cache.layers, group_layers) * cache.page_bytes for cache in caches]
    rank_bytes[0] += sum(cache.layers * cache.page_bytes for cache in index_caches)
    groups = {number: cache.group for number, cache in enumerate(caches)}
    return choose_chunk_tokens(groups, dict(enumerate(rank_bytes)), engine.chunk_tokens)


def _chunk_layout(model: Model, engine: Engine, tokens: int, caches: list[_Cache]) -> Layout:
    """Return the layout of these caches in chunks of `tokens`."""
    full_bytes = sum(cache.stored_bytes(tokens) for cache in caches if not cache.group.is_trailing)
    trailing = [cache for cache in caches if cache.group.is_trailing]
    if not trailing:
        return Layout(tokens, full_bytes, full_chunks=1)

    lengths = [_checkpoint_tokens(cache.group, tokens) for cache in trailing]
    checkpoint_bytes = sum(map(_Cache.stored_bytes, trailing, lengths))
    # The curve needs equal blocks, so a checkpoint with several kinds of layer is spread evenly over them.
    most_blocks = 1 if model.states else _divide_up(max(lengths), tokens)
    blocks = next(count for count in range(most_blocks, 0, -1) if checkpoint_bytes % count == 0)
    unit = math.gcd(full_bytes, checkpoint_bytes // blocks)
    return Layout(
        tokens,
        chunk_bytes=unit,
        full_chunks=full_bytes // unit,
        trailing_chunks=checkpoint_bytes // blocks // unit,
        checkpoint_blocks=blocks,
        interval_blocks=_divide_up(engine.checkpoint_interval, tokens),
        step_blocks=max(1, engine.max_num_batched_tokens // tokens) if model.states else 0,
        local_blocks=_divide_up(model.window, tokens) if Layer.CHUNKED in model.layers else 0,
    )


def _checkpoint_tokens(group: Group, chunk_tokens: int) -> int:
    """Return the tokens that a trailing group's largest checkpoint covers."""
    if group.kind is Kind.LOCAL:
        # Local attention restarts at each multiple of the window, so a checkpoint never needs a full window.
        return max(chunk_tokens, group.window - chunk_tokens)
    return max(1, group.window)


def _token_bytes(model: Model, heads: Heads, engine: Engine) -> int:
    """Return the bytes of one token in one layer of one rank."""
    ranks = engine.tensor_parallel_size if heads.is_sharded else 1
    if heads.count % ranks and ranks % heads.count:
        raise ValueError(
            f"the tensor parallel size must be a divisor or a multiple of the {heads.count} KV heads"
        )
    element_bytes = DTYPE_BYTES[engine.kv_cache_dtype]
    if model.is_mla and model.indexers and engine.kv_cache_dtype == "fp8":
        # Only the exact dtype "fp8" selects FlashMLA's format, with 32-bit scales and a 16-bit positional
        # part.
        return heads.value_dim + 4 * _divide_up(heads.value_dim, _DIMENSIONS_PER_SCALE) + 2 * heads.key_dim
    return max(1, heads.count // ranks) * (heads.key_dim + heads.value_dim) * element_bytes


def _state_bytes(state: State, engine: Engine) -> int:
    """Return the bytes of one layer's state on one rank. An FP8 KV cache does not quantize the state."""
    ranks = 1 if state.is_replicated else engine.tensor_parallel_size
    element_bytes = max(2, DTYPE_BYTES[engine.kv_cache_dtype])
    if state.value_heads % ranks:
        raise ValueError(f"the tensor parallel size must divide the {state.value_heads} heads of a state")
    values = state.value_heads // ranks * state.value_dim
    keys = _divide_up(state.key_heads, ranks) * state.key_dim
    convolution = (keys + state.updates * (keys + values)) * (state.conv_kernel - 1)
    matrix = values * state.key_dim
    return max(1, convolution * element_bytes + matrix * (4 if state.is_float32 else element_bytes))


def _largest_group(layers: int, limit: int) -> int:
    """Return the size of the largest group if `layers` are divided evenly into groups of at most `limit`."""
    return _divide_up(layers, _divide_up(layers, limit))


def _divide_up(dividend: int, divisor: int) -> int:
    return -(-dividend // divisor)
