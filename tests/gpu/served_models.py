"""The configurations that the GPU tests serve, and the steps that the tests share."""

from __future__ import annotations

import re
import uuid
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from bench.gpu import models
from bench.gpu.engine import IS_REHEARSAL, AkvEngine
from bench.restores import random_prompt
from bench.vllm.server import Completion
from tests.support.hit_sources import count_hits
from tests.support.paths import REPO_ROOT

# The GPU's blocks and akv's chunks then end at the same token, so both caches give hits of the same length.
TAIL_TOKENS = 5
MAX_CONTEXT = 16_384
_REPLY_TOKENS = 8
_FILLER_TOKENS = 8192
_GPU_OVERHEAD_BYTES = 2 << 30


@dataclass(frozen=True)
class Case:
    """A model and the flags of its engine.

    Attributes:
        kinds: The `Kind` of each of the model's KV groups.
        lengths: The lengths of the hits to test.
    """

    name: str
    model: models.Model
    flags: tuple[str, ...] = ()
    variables: tuple[str, ...] = ()
    kinds: tuple[str, ...] = ("FULL",)
    lengths: tuple[int, ...] = (1024, 8192)
    cache_bytes: int = 512 << 20

    @property
    def is_small(self) -> bool:
        """True if the GPU prefills faster than a drive reads, so that akv would rightly decline to load."""
        return self.model is not models.LLAMA_8B

    @property
    def gpu_bytes(self) -> int:
        return self.model.weight_bytes + self.cache_bytes + _GPU_OVERHEAD_BYTES


# Even a slow drive loads a hit of this length within the time that akv always accepts.
LLAMA_8B = Case("llama-8b", models.LLAMA_8B, lengths=(256,), cache_bytes=2304 << 20)
SLEEP = Case("sleep", models.LLAMA, ("--enable-sleep-mode",))
# In this mode, vLLM's output does not depend on how a prompt is divided into a hit and a computed rest.
BATCH_INVARIANT = Case(
    "batch-invariant", models.LLAMA, variables=("VLLM_BATCH_INVARIANT=1",), cache_bytes=1 << 30
)
CASES = (
    LLAMA_8B,
    Case("fp8-kv", models.LLAMA, ("--kv-cache-dtype=fp8",)),
    Case("windows", models.GEMMA3, kinds=("FULL", "SLIDING")),
    Case("recurrent", models.QWEN3_NEXT, kinds=("FULL", "STATE")),
    Case("mla", models.DEEPSEEK_V3),
    SLEEP,
    BATCH_INVARIANT,
)


def serving(*cases: Case) -> Callable[[Any], Any]:
    """Run a test for each case. All tests of a case share one engine."""
    parameters = [
        pytest.param(case, id=case.name, marks=pytest.mark.xdist_group(case.name)) for case in cases
    ]
    return pytest.mark.parametrize("running", parameters, indirect=True)


def bits(completion: Completion) -> tuple[list[int], list[float]]:
    """Return the tokens and their exact log probabilities, each of which depends on all logits."""
    return completion.token_ids, completion.logprobs


class ServedModel:
    """Writes a case's checkpoint, and prepares its engine."""

    def __init__(self, case: Case, folder: Path) -> None:
        self.case = case
        model = models.LLAMA if IS_REHEARSAL and not case.is_small else case.model
        flags = [
            f"--max-model-len={MAX_CONTEXT}",
            f"--kv-cache-memory-bytes={case.cache_bytes}",
            "--worker-extension-cls=tests.support.vllm_extension.Extension",
            *case.flags,
        ]
        self.engine = AkvEngine(
            case.name,
            model.write(folder),
            folder,
            flags,
            capacity=4 * case.cache_bytes,
            options=["always_load=true"] if case.is_small else [],
            variables=[f"PYTHONPATH={REPO_ROOT}", *case.variables],
        )

    def ask(self, prompt: list[int]) -> Completion:
        return self.engine.complete(prompt, _REPLY_TOKENS)

    def store(self, length: int) -> tuple[list[int], Completion]:
        """Store a new prompt. Return the prompt, and the reply after a hit in the GPU's own cache."""
        prompt = random_prompt(length + TAIL_TOKENS, uuid.uuid4())
        assert self.ask(prompt).cached_tokens == 0
        self.engine.wait_idle()
        on_gpu = self.ask(prompt)
        assert on_gpu.cached_tokens > length / 2
        self.engine.wait_idle()
        return prompt, on_gpu

    def overwrite_gpu_cache(self) -> None:
        """Fill the GPU with other KV. After a mere reset, a restore that copies nothing could find its KV."""
        (labels,) = re.findall(r"(?m)^vllm:cache_config_info\{(.*)\}", self.engine.metrics())
        settings = dict(re.findall(r'(\w+)="([^"]*)"', labels))
        for _ in range(0, int(settings["num_gpu_blocks"]) * int(settings["block_size"]), _FILLER_TOKENS):
            filler = random_prompt(_FILLER_TOKENS, uuid.uuid4())
            self.engine.complete(filler, max_tokens=1, kv_transfer_params={"max_offload_tokens": 0})
        self.engine.clear_gpu_cache()

    def restore(self, prompt: list[int]) -> tuple[Completion, set[str]]:
        """Return the reply, and the sources of its blocks, which are "memory", "drive" or both."""
        with self.engine.monitor() as gateway:
            before = count_hits(gateway)
            reply = self.ask(prompt)
            sources = count_hits(gateway) - before
        return reply, {source if source == "memory" else "drive" for source in sources}

    def inject(self, method: str, *arguments: object) -> None:
        """Call a method of tests/support/vllm_extension.py in the worker."""
        self.engine.post("/collective_rpc", {"method": method, "args": list(map(str, arguments))})
