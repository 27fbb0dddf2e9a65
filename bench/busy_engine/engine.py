"""One build of akv under vLLM on the null GPU, and the readings that the benchmark takes of it."""

from __future__ import annotations

import json
import os
import shutil
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from bench.gpu.engine import AkvEngine
from bench.gpu.models import LLAMA_8B, Model
from bench.measure import cpu_seconds
from bench.results import REPO_ROOT, require

# With these options, a sixteenth of Llama-8B's bytes has the real model's number of values and batches.
MODEL = Model("llama-8b-narrow", LLAMA_8B.config | {"num_key_value_heads": 1, "head_dim": 64})
OPTIONS = ("chunk_tokens=64", "staging_bytes=33554432", "always_load=true")
CARD_BYTES = 4 << 30

_TIER_THREAD = "akv-memory"
_ENVIRONMENT = REPO_ROOT / "build/engines/cuda"
_LIBRARIES = _ENVIRONMENT / "null-gpu"
_VARIABLES = {
    "LD_LIBRARY_PATH": _LIBRARIES,
    "TRITON_LIBCUDA_PATH": _LIBRARIES,
    "TRITON_CACHE_DIR": _ENVIRONMENT / "triton-cache",
    # These features compile kernels, which needs the CUDA toolkit.
    "TORCHDYNAMO_DISABLE": 1,
    "VLLM_USE_DEEP_GEMM": 0,
    "VLLM_USE_FLASHINFER_SAMPLER": 0,
}
_FLAGS = (
    "--load-format=dummy",
    "--max-model-len=32768",
    f"--kv-cache-memory-bytes={2 << 30}",
    "--worker-extension-cls=probe.Probe",
    # These features also compile kernels.
    "--compilation-config=" + json.dumps({"mode": 0}),
    "--kernel-config=" + json.dumps({"enable_jit_warmup": False, "enable_cutedsl_warmup": False}),
)


class Job(NamedTuple):
    """A "load" or a "store" that has ended. The times are seconds on the worker's clock."""

    kind: str
    tokens: int
    succeeded: bool
    started: float
    ended: float


class CpuTimes(NamedTuple):
    """A reading of CPU seconds.

    Attributes:
        connector_threads: By thread of the engine.
        gateway_threads: By thread of the gateway, without those that prepare the memory tier's pages. Some of
            the latter live for only milliseconds, so their time is known only as the rest of `gateway`.
        gateway: The gateway's whole process.
        card: The card, and the server's processes that only supervise.
    """

    connector_threads: Counter[str]
    gateway_threads: Counter[str]
    gateway: float
    card: float


def _threads_without_tier(pid: int) -> Counter[str]:
    seconds = {}
    for task in Path(f"/proc/{pid}/task").iterdir():
        with suppress(FileNotFoundError, ProcessLookupError):  # The thread has exited.
            if (task / "comm").read_text().strip() != _TIER_THREAD:
                nanoseconds, *_ = (task / "schedstat").read_text().split()
                seconds[task.name] = int(nanoseconds) / 1e9
    return Counter(seconds)


class ProbedEngine(AkvEngine):
    """`akv run vllm serve` with `MODEL`, and with the akv that is installed for `python`."""

    def __init__(self, name: str, python: Path, folder: Path) -> None:
        require(_LIBRARIES.exists(), "vLLM's CUDA build is not installed; run tools/setup-engines --cuda")
        require(python.exists(), f"{python} is missing; run `tools/setup run` in that clone")
        model = folder / MODEL.name
        counters = folder / "counters"
        # With this clone on PYTHONPATH instead of a copy of the probe, it would hide another build's akv.
        modules = folder / "modules"
        for each in (model, counters, modules):
            each.mkdir(parents=True)
        shutil.copy(Path(__file__).with_name("probe.py"), modules)
        config = MODEL.config | {"architectures": ["LlamaForCausalLM"], "dtype": "bfloat16"}
        (model / "config.json").write_text(json.dumps(config))
        variables = _VARIABLES | {
            "NULL_GPU_COUNTERS": counters,
            "PATH": f"{_ENVIRONMENT / 'bin'}:{os.environ['PATH']}",
            "PYTHONPATH": modules,
        }
        words = [f"{variable}={value}" for variable, value in variables.items()]
        super().__init__(
            name, model, folder, _FLAGS, CARD_BYTES, options=OPTIONS, variables=words, python=python
        )

    def ended_jobs(self) -> list[Job]:
        """Return every job since the engine's start, in the order of their ends."""
        return [Job(**fields) for fields in self._ask_probe("akv_ended_jobs")]

    def cpu(self) -> CpuTimes:
        server = self._server()
        gateway = self.gateway_pid()
        others = {process.pid for process in (server, *server.children(recursive=True))} - {gateway}
        return CpuTimes(
            connector_threads=Counter(self._ask_probe("akv_cpu_seconds")),
            gateway_threads=_threads_without_tier(gateway),
            gateway=cpu_seconds(gateway),
            card=sum(map(cpu_seconds, others)),
        )

    def _ask_probe(self, method: str) -> Any:
        [answer] = json.loads(self.post("/collective_rpc", {"method": method}))["results"]
        return answer
