"""The simulated models: those of `scaled_models`, with a cost for each token's position."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

from bench.agents.setups import Setup
from bench.vllm.emulated.layouts import DENSE, MLA, RECURRENT, Layout
from bench.vllm.emulated.scaled_models import COPY_BYTES_PER_SECOND, MODELS, STEP_SECONDS, Model

_REFERENCE_POSITION = 50_000


@dataclass(frozen=True)
class SimulatedModel:
    """A model on GPUs like the H100.

    Attributes:
        emulated: Its `tokens_per_second` is the mean rate over a prompt of 100,000 tokens.
        gpus: The GPUs of one engine.
        doubling_position: The position at which attention takes as many operations as the rest of the model.
        read_seconds: The time that a decode step needs to read one token's KV, at 2.5 TB/s per H100.
        min_step_seconds: The time that a step needs to read the weights.
        copy_bytes_per_second: The bandwidth between the host and all GPUs of one engine.
        has_identical_kv: All GPUs have the same KV, so that akv divides each load and broadcasts it.
    """

    emulated: Model
    gpus: int
    doubling_position: float
    read_seconds: float
    min_step_seconds: float = STEP_SECONDS
    copy_bytes_per_second: float = COPY_BYTES_PER_SECOND
    has_identical_kv: bool = False

    def prefill_seconds(self, start: int, end: int) -> float:
        """Return the time to compute the tokens between two positions."""
        extra = ((start + end) / 2 - _REFERENCE_POSITION) / (self.doubling_position + _REFERENCE_POSITION)
        return (end - start) * (1 + extra) / self.emulated.tokens_per_second

    def step_seconds(self, prefill_seconds: float, decoded_context: int) -> float:
        """Return the duration of a step, given its prefill and the total length of its decoding requests."""
        return max(self.min_step_seconds, prefill_seconds) + decoded_context * self.read_seconds

    def with_block_size(self, tokens: int) -> SimulatedModel:
        """Return the model with a block size of `tokens`, and a device cache of unchanged capacity."""
        layout = self.emulated.layout
        blocks = self.emulated.blocks * layout.block_size // tokens
        emulated = replace(self.emulated, layout=replace(layout, block_size=tokens), blocks=blocks)
        return replace(self, emulated=emulated)


def _shrink(model: Model, layout: Layout, token_bytes: int) -> Model:
    """Return the model with a smaller emulated layout, because the CPU tiers allocate real memory."""
    layout = replace(layout, block_size=model.layout.block_size)
    return replace(model, layout=layout, emulated_token_bytes=token_bytes)


_DENSE = DENSE.with_config(num_hidden_layers=1, num_key_value_heads=1)
# vLLM's tiers round a block up to whole pages, so a block of 16 tokens needs 256 bytes per token.
_WIDE_DENSE = _DENSE.with_config(head_dim=64)
_MLA = MLA.with_config(num_hidden_layers=1, kv_lora_rank=4, qk_rope_head_dim=4)
# One block holds all recurrent states, which are as large as the KV of 1,632 tokens.
_HYBRID = RECURRENT.with_config(
    num_hidden_layers=2,
    layer_types=["linear_attention", "full_attention"],
    num_key_value_heads=1,
    head_dim=2,
    linear_key_head_dim=32,
    linear_value_head_dim=44,
)

_LLAMA = SimulatedModel(
    _shrink(MODELS["dense"], _DENSE, 32), gpus=8, doubling_position=53_000, read_seconds=16e-9
)
_WIDE_LLAMA = replace(_LLAMA, emulated=_shrink(MODELS["dense"], _WIDE_DENSE, 256))
_LARGE_BLOCKS = _LLAMA.with_block_size(1024)
_ONE_GPU = replace(_LARGE_BLOCKS, gpus=1, doubling_position=30_000, copy_bytes_per_second=40e9)
# On an H100.
_LLAMA_8B = replace(
    _ONE_GPU.emulated, name="Llama-8B", token_bytes=128 << 10, tokens_per_second=13_000, blocks=419
)
# On an H200, which reads 3.8 TB/s.
_QWEN_32B = replace(
    _ONE_GPU.emulated, name="Qwen3-32B", token_bytes=256 << 10, tokens_per_second=4000, blocks=336
)

# Most of a simulation's CPU time is spent per block, so most models have large blocks.
SIMULATED_MODELS = {
    "dense": _LARGE_BLOCKS,
    "dense-8b": replace(_ONE_GPU, emulated=_LLAMA_8B, read_seconds=52e-9, min_step_seconds=0.008),
    "dense-32b": replace(_ONE_GPU, emulated=_QWEN_32B, read_seconds=69e-9, min_step_seconds=0.012),
    "dense-small-blocks": _WIDE_LLAMA.with_block_size(16),
    "mla": SimulatedModel(
        _shrink(MODELS["mla"], _MLA, 16),
        gpus=8,
        doubling_position=15_000,
        read_seconds=28e-9,
        has_identical_kv=True,
    ).with_block_size(2048),
    "hybrid": SimulatedModel(
        _shrink(MODELS["hybrid"], _HYBRID, 8), gpus=4, doubling_position=30_000, read_seconds=5e-9
    ).with_block_size(2048),
}


def model_of(setup: Setup) -> SimulatedModel:
    """Return a setup's model, with its block size, speed and costs."""
    model = SIMULATED_MODELS[setup.model]
    # The block size of the hybrid model is fixed by the size of its recurrent state.
    if setup.block_tokens and setup.model != "hybrid":
        model = model.with_block_size(setup.block_tokens)
    if setup.flat_cost:
        model = replace(model, doubling_position=math.inf, read_seconds=0)
    tokens_per_second = setup.speed * model.emulated.tokens_per_second
    return replace(model, emulated=replace(model.emulated, tokens_per_second=tokens_per_second))
