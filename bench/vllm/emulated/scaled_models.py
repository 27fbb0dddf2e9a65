"""The emulated models and their assumed rates. Tokens, blocks and seconds are real, and bytes are scaled."""

from __future__ import annotations

from dataclasses import dataclass

from bench.vllm.emulated.layouts import DENSE, MLA, RECURRENT, Layout

STEP_SECONDS = 0.015
COPY_BYTES_PER_SECOND = 200e9  # Between the host and all GPUs of an engine.
GPUS = 8


@dataclass(frozen=True)
class Model:
    """A model as one engine serves it. Sizes and rates are unscaled, except for `emulated_token_bytes`.

    Attributes:
        layout: The emulated KV layout. Its blocks have at least 32 KiB, because the overhead of each command
            on a link is not scaled down.
        token_bytes: The KV of one token, without recurrent states.
        tokens_per_second: The rate of prefill.
        blocks: Size of the devices' KV cache.
    """

    name: str
    layout: Layout
    token_bytes: int
    emulated_token_bytes: int
    tokens_per_second: float
    blocks: int

    @property
    def scale(self) -> float:
        """Real bytes per emulated byte."""
        return self.token_bytes / self.emulated_token_bytes


_HYBRID = RECURRENT.with_config(num_key_value_heads=2, linear_key_head_dim=64, linear_value_head_dim=56)

MODELS = {
    "dense": Model(
        name="Llama-70B",
        layout=Layout(DENSE.with_config(num_key_value_heads=8, head_dim=16).hf_config, block_size=64),
        token_bytes=327_680,
        emulated_token_bytes=1024,
        tokens_per_second=15_000,
        blocks=22_000,
    ),
    "mla": Model(
        name="DeepSeek-V3",
        layout=Layout(MLA.with_config(kv_lora_rank=120).hf_config, block_size=64),
        token_bytes=70_272,
        emulated_token_bytes=512,
        tokens_per_second=20_000,
        blocks=10_000,
    ),
    "hybrid": Model(
        name="Qwen3-Next",
        layout=Layout(_HYBRID.hf_config, block_size=544),
        token_bytes=24_576,
        emulated_token_bytes=64,
        tokens_per_second=40_000,
        blocks=6000,
    ),
}
