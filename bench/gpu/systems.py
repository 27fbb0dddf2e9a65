"""The systems that the benchmark compares, each with an engine of its own."""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from bench.gpu.engine import AkvEngine, Engine
from bench.gpu.models import Model
from bench.vllm.server import fs_tier_config, offloading_config, removing_pool

NO_CACHE = "no cache"
AKV = "akv"
CPU_TIER = "CPU tier"
SIMPLE_CPU = "simple CPU cache"
FS_TIER = "CPU + filesystem tiers"
# The values of `--systems`.
TITLES = {"none": NO_CACHE, "akv": AKV, "cpu": CPU_TIER, "simple": SIMPLE_CPU, "fs": FS_TIER}

# The GPU holds the longest prompt, and each cache holds all prompts of any one measurement.
_GPU_TOKENS = 67_584
_POOL_TOKENS = 131_072
# Part of a card's log is garbage.
_CARD_TOKENS = 163_840
_MAX_CONTEXT = 66_560
# An engine's context, CUDA graphs and activations, and the host memory of its processes.
_GPU_OVERHEAD_BYTES = 3 << 30
_HOST_OVERHEAD_BYTES = 4 << 30


@dataclass(frozen=True)
class Sizes:
    """A model, and the `divisor` by which a quick run shortens every prompt and cache."""

    model: Model
    divisor: int = 1

    def kv_bytes(self, tokens: int) -> int:
        return tokens // self.divisor * self.model.token_bytes

    @property
    def gpu_cache_bytes(self) -> int:
        return self.kv_bytes(_GPU_TOKENS)

    @property
    def pool_bytes(self) -> int:
        return self.kv_bytes(_POOL_TOKENS)

    @property
    def card_bytes(self) -> int:
        return self.kv_bytes(_CARD_TOKENS)

    @property
    def gpu_bytes_per_system(self) -> int:
        return self.model.weight_bytes + self.gpu_cache_bytes + _GPU_OVERHEAD_BYTES

    @property
    def host_bytes_per_system(self) -> int:
        return self.pool_bytes + _HOST_OVERHEAD_BYTES

    @property
    def drive_bytes(self) -> int:
        return self.model.weight_bytes + self.card_bytes + self.pool_bytes


@dataclass(frozen=True)
class System:
    """An engine and its cache.

    Attributes:
        clear_memory: Empties the cache's host memory and keeps its drive. None if the cache has no drive.
        files: The folder of a cache that never deletes a file.
    """

    title: str
    engine: Engine
    clear_memory: Callable[[], None] | None = None
    files: Path | None = None

    def free_drive(self) -> None:
        """Delete the blocks of earlier measurements, if the cache would otherwise fill the drive."""
        for path in self.files.rglob("*.bin") if self.files else ():
            path.unlink()


def start_system(stack: ExitStack, name: str, checkpoint: Path, folder: Path, sizes: Sizes) -> System:
    """Start one of `TITLES` in a new folder, without waiting for its engine."""
    folder.mkdir()
    title = TITLES[name]
    flags = [
        f"--kv-cache-memory-bytes={sizes.gpu_cache_bytes}",
        f"--max-model-len={_MAX_CONTEXT // sizes.divisor}",
    ]

    def start_engine(config: object) -> Engine:
        connector = [f"--kv-transfer-config={json.dumps(config, default=str)}"] if config else []
        return stack.enter_context(Engine(name, checkpoint, folder, [*flags, *connector]))

    # akv stores the KV of replies by default, so vLLM's tiers are configured to match.
    if title == CPU_TIER:
        tier = removing_pool(offloading_config(sizes.pool_bytes, offload_prompt_only=False))
        return System(title, start_engine(stack.enter_context(tier)))
    if title == FS_TIER:
        files = folder / "blocks"
        tiers = fs_tier_config(files, sizes.pool_bytes, offload_prompt_only=False)
        engine = start_engine(stack.enter_context(tiers))
        return System(title, engine, engine.drop_local_cache, files)
    if title == SIMPLE_CPU:
        simple = offloading_config(sizes.pool_bytes) | {"kv_connector": "SimpleCPUOffloadConnector"}
        return System(title, start_engine(simple))
    if title == AKV:
        akv = stack.enter_context(AkvEngine(name, checkpoint, folder, flags, sizes.card_bytes))
        return System(title, akv, akv.clear_memory_tier)
    return System(title, start_engine(None))
