"""Makes vLLM's CPU platform configure an engine and offload its KV as a GPU platform does."""

from __future__ import annotations

import functools
from pathlib import Path
from typing import Any
from unittest.mock import patch

from akv_client.plugins import observe_vllm
from vllm.config import KVEventsConfig, KVTransferConfig, VllmConfig
from vllm.engine.arg_utils import EngineArgs
from vllm.model_executor.models import ModelRegistry
from vllm.platforms import PlatformEnum
from vllm.platforms.cpu import CpuPlatform
from vllm.v1.kv_offload.cpu.platforms.factory import DeviceRuntimeFactory

from bench.vllm.emulated.broadcaster import EmulatedBroadcaster
from bench.vllm.emulated.config import EngineConfig
from bench.vllm.emulated.copier import EmulatedCopier, record_fence
from bench.vllm.emulated.model import HybridModel, Model, write_model
from bench.vllm.emulated.runtime import EmulatedRuntime

_GPU_WORKER = "vllm.v1.worker.gpu_worker.Worker"
_CPU_WORKER = "vllm.v1.worker.cpu_worker.CPUWorker"
_MAX_REQUESTS = 1024
_FLAGS = {
    "skip_tokenizer_init": True,
    "enforce_eager": True,
    "dtype": "bfloat16",
    "async_scheduling": True,
    "max_num_batched_tokens": 8192,  # As in `vllm serve` on an H100.
}


@functools.cache
def install() -> None:
    """Patch this process, once."""
    observe_vllm()  # vLLM normally calls this function as a plugin, but plugins are disabled here.
    DeviceRuntimeFactory.register(PlatformEnum.CPU, EmulatedRuntime.__module__, EmulatedRuntime.__name__)
    patch.multiple("akv_client.vllm.staging.copier", Copier=EmulatedCopier, record_fence=record_fence).start()
    patch("akv_client.vllm.staging.broadcaster.Broadcaster", EmulatedBroadcaster).start()
    for model in (Model, HybridModel):
        ModelRegistry.register_model(model.__name__, model)
    # The original method would turn off asynchronous scheduling, and choose block sizes for the CPU's
    # kernels.
    patch.object(CpuPlatform, "check_and_update_config", staticmethod(lambda _: None)).start()
    # Otherwise vLLM requires Triton.
    patch.object(CpuPlatform, "uses_standalone_cpu_model_runner", staticmethod(lambda: True)).start()
    # That runner is never created, so its limits, such as no context parallelism, do not apply.
    patch.object(VllmConfig, "_get_standalone_cpu_model_runner_unsupported_features", return_value=[]).start()


def create_vllm_config(config: EngineConfig, directory: Path) -> VllmConfig:
    """Write the model to `directory` and configure vLLM for it.

    The process must run with an empty `VLLM_PLUGINS`, because the CPU plugin has a device runtime of its own.
    """
    install()
    write_model(directory, config)
    flags: dict[str, Any] = {
        **_FLAGS,
        "block_size": None if config.layout.is_real else config.layout.block_size,
        "num_gpu_blocks_override": config.blocks,
        # The class is never instantiated, but a connector may use its name to infer when the model runner
        # reports preemptions. See `Gpu.late_flush`.
        "worker_cls": _CPU_WORKER if config.gpu.late_flush else _GPU_WORKER,
        **config.flags,
    }
    flags.setdefault("max_num_seqs", min(_MAX_REQUESTS, flags["max_num_batched_tokens"]))
    if config.connector:
        connector: dict[str, Any] = dict(config.connector)
        flags["kv_transfer_config"] = KVTransferConfig(**connector)
    if config.kv_events:
        flags["kv_events_config"] = KVEventsConfig(enable_kv_cache_events=True, publisher="null")
    return EngineArgs(model=str(directory), **flags).create_engine_config()
