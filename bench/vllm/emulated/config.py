"""The configuration of an emulated engine, and its timed requests."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from bench.vllm.emulated.layouts import Layout


@dataclass(frozen=True)
class Gpu:
    """The behaviour of each emulated GPU and of its model runner. By default, work takes no time.

    Attributes:
        checks: Compute, copy and check the KV. If False, only the duration of the work is emulated, and the
            blocks that the engine stores are meaningless.
        late_flush: Call the connector as vLLM's CPU runner does: it reports preemptions only after it has
            written to reused blocks, and never polls. The GPU runner reports them first.
        copy_delay: The maximum number of polls by which a copy is delayed, unless something waits for it.
        seed: Seeds the random choice of when queued work runs.
        checkpoint_alignment: A recurrent layer can save its state within a step at multiples of this many
            tokens. None emulates a kernel that cannot.
        tokens_per_second: The assumed rate of the forward pass.
        min_step_seconds: The assumed duration of a step with few tokens.
        copy_bytes_per_second: The assumed bandwidth between one GPU and the host, in each direction.
        broadcast_bytes_per_second: The assumed rate at which one GPU sends KV to the other GPUs.
        poll_seconds: The pause of a scheduler or worker that waits for transfers. The default is vLLM's. A
            longer one lets many engines share a core.
    """

    checks: bool = True
    late_flush: bool = False
    copy_delay: int = 0
    seed: int = 0
    checkpoint_alignment: int | None = 64
    tokens_per_second: float = math.inf
    min_step_seconds: float = 0.0
    copy_bytes_per_second: float = math.inf
    broadcast_bytes_per_second: float = math.inf
    poll_seconds: float = 0.001

    def step_seconds(self, tokens: int) -> float:
        return max(self.min_step_seconds, tokens / self.tokens_per_second)


@dataclass(frozen=True)
class EngineConfig:
    """An engine.

    Attributes:
        blocks: Size of the device's KV cache.
        connector: The value of `--kv-transfer-config`, or None for no connector.
        flags: Other fields of vLLM's `EngineArgs`. Only tensor, pipeline and decode context parallelism work.
        kv_events: Collect the KV events that the engine publishes.
        weights: The version of the checkpoint.
    """

    layout: Layout
    blocks: int
    connector: Mapping[str, object] | None = None
    flags: Mapping[str, object] = field(default_factory=dict)
    gpu: Gpu = field(default_factory=Gpu)
    kv_events: bool = False
    weights: int = 0


@dataclass(frozen=True)
class Arrival:
    """A request that arrives `at` seconds after the start of a replay."""

    at: float
    prompt: Sequence[int]
    max_tokens: int = 1
