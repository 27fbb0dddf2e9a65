"""The values that `AkvConnector` stores for a model, by the rules of vLLM 0.36.

vLLM splits the layers into KV cache groups of one kind and equal size, padding where necessary. A chunk is
one block of one group, and becomes one value in akv. All chunks of a model have the same size.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from akv_client.chunks.checkpoints import PREFILL_STRIDE
from akv_client.connector_options import DEFAULT_CHECKPOINT_INTERVAL

from akvcli.sizing.compressed import pack_chunks
from akvcli.sizing.model import Heads, Layer, Model, State

DTYPE_BYTES = {"bfloat16": 2, "float16": 2, "fp8": 1, "fp8_e4m3": 1, "fp8_e5m2": 1, "float32": 4}

_DIMENSIONS_PER_SCALE = 128


@dataclass(frozen=True)
class Engine:
    """The settings of vLLM and of the connector, with their defaults."""

    kv_cache_dtype: str = "bfloat16"
    tensor_parallel_size: int = 1
    block_size: int = 64
    checkpoint_interval: int = DEFAULT_CHECKPOINT_INTERVAL
    max_num_batched_tokens: int = 8192


@dataclass(frozen=True)
class Layout:
    """The chunks of a model.

    Full-attention groups store every block of a prompt. Trailing groups, which hold windows or states, store
    only checkpoints: the last blocks before each position at which a prompt can resume.

    Attributes:
        block_tokens: The tokens of the longest block. Groups with shorter ones have several chunks in it.
        chunk_bytes: The size of a chunk, over all tensor parallel ranks.
        full_chunks: Chunks per block of all full-attention groups.
        trailing_chunks: Chunks per block of all trailing groups.
        checkpoint_blocks: Blocks per checkpoint: those of a window, or 1 for a state.
        interval_blocks: Blocks between periodic checkpoints, or 0 for none.
        step_blocks: Blocks per step of a prefill if checkpoints must end a step, as states do, or else 0.
    """

    block_tokens: int
    chunk_bytes: int
    full_chunks: int
    trailing_chunks: int = 0
    checkpoint_blocks: int = 0
    interval_blocks: int = 0
    step_blocks: int = 0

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
        if stride := self.stride_blocks:
            # vLLM does not end a step just before a prompt's last token.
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


def plan_layout(model: Model, engine: Engine) -> Layout:
    """Return the chunks that an engine stores.

    Raises:
        ValueError: vLLM would refuse the tensor parallel size or the dtype.
    """
    block_tokens = math.lcm(engine.block_size, model.block_multiple)
    if model.compressed:
        if DTYPE_BYTES[engine.kv_cache_dtype] != 1:
            raise ValueError(f"vLLM keeps the KV cache of {model.model_type} in FP8; omit --kv-cache-dtype")
        chunk_bytes, checkpoint_chunks = pack_chunks(model, block_tokens)
        interval_blocks = _divide_up(engine.checkpoint_interval, block_tokens)
        return Layout(block_tokens, chunk_bytes, 1, checkpoint_chunks, 1, interval_blocks)

    ranks = engine.tensor_parallel_size // shared_copies(model, engine)
    token_bytes = {kind: ranks * _token_bytes(model, heads, engine) for kind, heads in model.heads.items()}
    if model.layers.keys() == {Layer.FULL}:
        attention_bytes = model.layers[Layer.FULL] * token_bytes[Layer.FULL]
        index_bytes = ranks * model.indexers * model.index_key_bytes
        return Layout(block_tokens, block_tokens * (attention_bytes + index_bytes), full_chunks=1)
    if model.state:
        # A block grows until a state fits into it.
        block_tokens *= _divide_up(_state_bytes(model.state, engine), block_tokens * token_bytes[Layer.FULL])
        token_bytes[Layer.STATE] = token_bytes[Layer.FULL]
    return _hybrid_layout(model, engine, block_tokens, token_bytes)


def shared_copies(model: Model, engine: Engine) -> int:
    """Return the number of tensor parallel ranks that hold the same bytes and store them only once."""
    has_plain_heads = all(heads.key_dim == heads.value_dim for heads in model.heads.values())
    if model.state or Layer.CHUNKED in model.layers or not (model.is_mla or has_plain_heads):
        return 1
    return max(1, engine.tensor_parallel_size // max(heads.count for heads in model.heads.values()))


def _token_bytes(model: Model, heads: Heads, engine: Engine) -> int:
    """Return the bytes of one token in one layer of one rank."""
    ranks = engine.tensor_parallel_size
    if heads.count % ranks and ranks % heads.count:
        raise ValueError(
            f"the tensor parallel size must be a divisor or a multiple of the {heads.count} KV heads"
        )
    element_bytes = DTYPE_BYTES[engine.kv_cache_dtype]
    if model.is_mla and model.indexers and engine.kv_cache_dtype == "fp8":
        # Only this name selects FlashMLA's format, with 32-bit scales and 16-bit positions.
        return heads.value_dim + 4 * _divide_up(heads.value_dim, _DIMENSIONS_PER_SCALE) + 2 * heads.key_dim
    return max(1, heads.count // ranks) * (heads.key_dim + heads.value_dim) * element_bytes


def _hybrid_layout(model: Model, engine: Engine, shortest: int, token_bytes: dict[Layer, int]) -> Layout:
    """Group the layers, given the block size of the widest and the bytes per token of each kind."""
    widest = max(token_bytes.values())
    # A narrower layer gets a longer block if that fills the page exactly, and is padded otherwise.
    blocks = {kind: shortest * (1 if widest % size else widest // size) for kind, size in token_bytes.items()}
    block_tokens = max(blocks.values())
    fewest = min(model.layers.values())
    most = max(model.layers.values())
    group_layers = most if most < 1.5 * fewest else fewest

    def chunks(kind: Layer, tokens: int) -> int:
        return _divide_up(model.layers[kind], group_layers) * _divide_up(tokens, blocks.get(kind, 1))

    [trailing] = model.layers.keys() - {Layer.FULL}
    checkpoint_tokens = block_tokens if model.state else model.window
    interval = engine.checkpoint_interval
    if trailing is Layer.CHUNKED and not interval:
        interval = block_tokens  # Left to itself, vLLM stores every block of these layers.
    return Layout(
        block_tokens,
        chunk_bytes=group_layers * shortest * widest,
        full_chunks=chunks(Layer.FULL, block_tokens),
        trailing_chunks=chunks(trailing, min(block_tokens, checkpoint_tokens)),
        checkpoint_blocks=_divide_up(checkpoint_tokens, block_tokens),
        interval_blocks=_divide_up(interval, block_tokens),
        step_blocks=max(1, engine.max_num_batched_tokens // block_tokens) if model.state else 0,
    )


def _state_bytes(state: State, engine: Engine) -> int:
    """Return the size of one layer's state over all ranks. An FP8 KV cache leaves it at 16 bits."""
    ranks = engine.tensor_parallel_size
    element_bytes = max(2, DTYPE_BYTES[engine.kv_cache_dtype])
    if state.value_heads % ranks:
        raise ValueError(f"the tensor parallel size must divide the {state.value_heads} heads of a state")
    values = state.value_heads * state.value_dim
    convolution = (values + 2 * max(state.key_heads, ranks) * state.key_dim) * (state.conv_kernel - 1)
    return convolution * element_bytes + values * state.key_dim * (4 if state.is_float32 else element_bytes)


def _divide_up(dividend: int, divisor: int) -> int:
    return -(-dividend // divisor)
