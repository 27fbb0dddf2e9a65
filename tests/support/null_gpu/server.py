"""Starts the README's `akv run vllm serve` on a host that appears to have eight H100s."""

from __future__ import annotations

import json
import shutil
from collections.abc import Sequence
from pathlib import Path

from bench.vllm.ports import HOST
from bench.vllm.server import VllmProcess
from controlplane.base.programs import python_module
from tests.support.null_gpu.counters import Counters, read_counters
from tests.support.paths import REPO_ROOT

CUDA_ENVIRONMENT = REPO_ROOT / "build/engines/cuda"
LIBRARIES = CUDA_ENVIRONMENT / "null-gpu"
VARIABLES = {
    "LD_LIBRARY_PATH": LIBRARIES,
    "TRITON_LIBCUDA_PATH": LIBRARIES,
    "TRITON_CACHE_DIR": CUDA_ENVIRONMENT / "triton-cache",
    "GLOO_SOCKET_IFNAME": "lo",
    "VLLM_HOST_IP": HOST,
    "VLLM_NO_USAGE_STATS": 1,
    "VLLM_SERVER_DEV_MODE": 1,  # For /pause.
    "PYTHONDONTWRITEBYTECODE": "",
    # These features compile kernels, which needs the CUDA toolkit.
    "TORCHDYNAMO_DISABLE": 1,
    "VLLM_USE_DEEP_GEMM": 0,
    "VLLM_USE_FLASHINFER_SAMPLER": 0,
    # These features share device memory between processes.
    "VLLM_ALLREDUCE_USE_FLASHINFER": 0,
    "VLLM_ALLREDUCE_USE_SYMM_MEM": 0,
    "VLLM_SKIP_P2P_CHECK": 1,
}
# These flags turn off only features that the null GPU cannot run. In particular, vLLM still chooses all sizes
# and its KV cache.
FLAGS = (
    # These features compile kernels or share device memory between processes.
    "--compilation-config=" + json.dumps({"mode": 0}),
    "--kernel-config=" + json.dumps({"enable_jit_warmup": False, "enable_cutedsl_warmup": False}),
    "--gdn-prefill-backend=triton",
    "--disable-custom-all-reduce",
)
# The checkpoints of `write_checkpoint` have no tokenizer, and lack most weights.
_CHECKPOINT_FLAGS = (
    "--skip-tokenizer-init",
    "--return-tokens-as-token-ids",
    "--model-loader-extra-config=" + json.dumps({"enable_weights_track": False}),
)


def missing_prerequisite() -> str | None:
    """Return the reason why this machine cannot run `NullGpuServer`, or None if it can."""
    if not LIBRARIES.exists():
        return "needs tools/setup-engines --cuda"
    return None


class NullGpuServer(VllmProcess):
    """vLLM's CUDA build with akv's default sizes and timeouts.

    Args:
        model: A folder from `write_checkpoint`.
        gateway: The gateway's socket.
        folder: Receives the log and the counters.
        flags: Further flags of `vllm serve`.
        options: The connector's options, as for `akv run --option`.
    """

    def __init__(
        self, model: Path, gateway: Path, folder: Path, *flags: str, options: Sequence[str] = ()
    ) -> None:
        self._counters = folder / "counters"
        variables = VARIABLES | {"NULL_GPU_COUNTERS": self._counters}
        command = [
            *("/usr/bin/env", *(f"{name}={value}" for name, value in variables.items())),
            *python_module(
                "akv.cli",
                "run",
                "--socket",
                gateway,
                *(word for option in options for word in ("--option", option)),
            ),
            *(CUDA_ENVIRONMENT / "bin/vllm", "serve", model, "--enable-prompt-tokens-details"),
            *(*FLAGS, *_CHECKPOINT_FLAGS, *flags),
        ]
        super().__init__(model.name, command, folder)

    def start(self) -> None:
        shutil.rmtree(self._counters, ignore_errors=True)
        self._counters.mkdir()
        super().start()

    def gpus(self) -> list[Counters]:
        """Return the counters of each process that has created a CUDA context since the last start."""
        return read_counters(self._counters)
