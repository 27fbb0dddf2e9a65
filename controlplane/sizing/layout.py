"""The values that `AkvConnector` stores for a model, by the rules of vLLM 0.36.

vLLM splits the layers into KV cache groups of one kind and equal size, padding where necessary. A chunk is
one block of one group, and becomes one value in akv. All chunks of a model have the same size.
"""

from __future__ import annotations

from dataclasses import dataclass

from controlplane.sizing.model import Layer, Model, State

DTYPE_BYTES = {"bfloat16": 2, "float16": 2, "fp8": 1, "float32": 4}
PREFILL_STRIDE = 8
"""A prefill keeps one in this many periodic checkpoints, as in `akv_client.offload.checkpoints`."""


@dataclass(frozen=True)
class Engine:
    """The settings of vLLM and of the connector, with their defaults."""

    kv_cache_dtype: str = "bfloat16"
    tensor_parallel_size: int = 1
    block_size: int = 64
    checkpoint_interval: int = 1024
    max_num_batched_tokens: int = 8192


@dataclass(frozen=True)
class Layout:
    """The chunks of a model.

    Full-attention groups store every block of a prompt. Trailing groups, which hold windows or states, store
    only checkpoints: the last blocks before each position at which a prompt can resume.

    Attributes:
        chunk_bytes: The size of a chunk, over all tensor parallel ranks.
        checkpoint_blocks: Blocks per checkpoint: those of a window, or 1 for a state.
        interval_blocks: Blocks between periodic checkpoints, or 0 for none.
        step_blocks: Blocks per step of a prefill if checkpoints must end a step, as states do, or else 0.
    """

    block_tokens: int
    chunk_bytes: int
    full_groups: int
    trailing_groups: int = 0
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
        return (self.full_groups + share * self.trailing_groups) * self.chunk_bytes / self.block_tokens

    @property
    def checkpoint_bytes(self) -> int:
        return self.trailing_groups * self.checkpoint_blocks * self.chunk_bytes


def plan_layout(model: Model, engine: Engine) -> Layout:
    """Return the chunks that an engine stores.

    Raises:
        ValueError: vLLM would refuse the tensor parallel size.
    """
    block_tokens, ranks = engine.block_size, engine.tensor_parallel_size
    head_bytes = model.head_elements * DTYPE_BYTES[engine.kv_cache_dtype]
    # Ranks that hold the same KV head write it once, unless the model has states.
    token_bytes = model.kv_heads * head_bytes
    if model.state:
        token_bytes = max(model.kv_heads, ranks) * head_bytes
        # A block grows until a state fits into it.
        block_tokens *= _divide_up(_state_bytes(model.state, engine), block_tokens * token_bytes)
    if model.kv_heads % ranks and ranks % model.kv_heads:
        raise ValueError(
            f"the tensor parallel size must be a divisor or a multiple of the {model.kv_heads} KV heads"
        )

    fewest, most = min(model.layers.values()), max(model.layers.values())
    group_layers = most if most < 1.5 * fewest else fewest
    groups = {kind: _divide_up(model.layers[kind], group_layers) for kind in Layer}
    chunk_bytes = group_layers * block_tokens * token_bytes
    if not model.state and not model.window:
        return Layout(block_tokens, chunk_bytes, groups[Layer.FULL])

    return Layout(
        block_tokens,
        chunk_bytes,
        groups[Layer.FULL],
        trailing_groups=groups[Layer.WINDOW] + groups[Layer.STATE],
        checkpoint_blocks=1 if model.state else _divide_up(model.window, block_tokens),
        interval_blocks=_divide_up(engine.checkpoint_interval, block_tokens),
        step_blocks=max(1, engine.max_num_batched_tokens // block_tokens) if model.state else 0,
    )


def _state_bytes(state: State, engine: Engine) -> int:
    """Return the size of one layer's state over all ranks. An FP8 KV cache leaves it at 16 bits."""
    ranks, element_bytes = engine.tensor_parallel_size, max(2, DTYPE_BYTES[engine.kv_cache_dtype])
    if state.value_heads % ranks:
        raise ValueError(f"the tensor parallel size must divide the {state.value_heads} heads of a state")
    values = state.value_heads * state.value_dim
    convolution = (values + 2 * max(state.key_heads, ranks) * state.key_dim) * (state.conv_kernel - 1)
    return convolution * element_bytes + values * state.key_dim * (4 if state.is_float32 else element_bytes)


def _divide_up(dividend: int, divisor: int) -> int:
    return -(-dividend // divisor)
