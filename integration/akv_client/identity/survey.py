"""Collects a worker's GPU, versions and memory for `akv verify`. See `akv_client.identity.verification`."""

from __future__ import annotations

import ctypes
import logging
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import TypeVar

import torch

from akv_client._version import COMMIT, RELEASE
from akv_client.identity.verification import WorkerInfo

logger = logging.getLogger(__name__)

_Fact = TypeVar("_Fact")
_NVML_VERSION_BYTES = 80


def survey_worker(rank: int, pinned_bytes: int) -> WorkerInfo:
    """Describe the calling thread's GPU and this process. A field that cannot be read is None.

    A process that has not initialized CUDA or ROCm reports no GPU, because a query would create a context.
    """
    has_gpu = torch.cuda.is_initialized()
    memory = _attempt(torch.cuda.mem_get_info) if has_gpu else None
    free, total = memory or (None, None)
    return WorkerInfo(
        rank=rank,
        releases={
            "akv": RELEASE,
            "akv_commit": COMMIT,
            "torch": str(torch.__version__),  # vLLM cannot serialize a subclass of str.
            "cuda": torch.version.cuda,
            "rocm": torch.version.hip,
        },
        pinned_bytes=pinned_bytes,
        gpu=_attempt(torch.cuda.get_device_name) if has_gpu else None,
        driver=_attempt(_driver_version) if has_gpu else None,
        free_gpu_bytes=free,
        total_gpu_bytes=total,
    )


def _attempt(read: Callable[[], _Fact]) -> _Fact | None:
    try:
        return read()
    except Exception as error:  # noqa: BLE001 - a missing fact must not fail the engine
        logger.warning("akv: the report for `akv verify` is incomplete: %s", error)
        return None


@cache
def _driver_version() -> str:
    if torch.version.hip:
        return Path("/sys/module/amdgpu/version").read_text().strip()
    # Call NVML directly, because vLLM and SGLang install different Python bindings for it.
    nvml = ctypes.CDLL("libnvidia-ml.so.1")
    if status := nvml.nvmlInitWithFlags(0):
        raise OSError(f"nvmlInitWithFlags failed with status {status}")
    version = ctypes.create_string_buffer(_NVML_VERSION_BYTES)
    status = nvml.nvmlSystemGetDriverVersion(version, len(version))
    nvml.nvmlShutdown()  # NVML counts its users, so the engine's own session stays open.
    if status:
        raise OSError(f"nvmlSystemGetDriverVersion failed with status {status}")
    return version.value.decode()
