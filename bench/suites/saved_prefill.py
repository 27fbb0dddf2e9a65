"""The error of the prefill time that `akv status` reports as saved."""

from __future__ import annotations

import json
import subprocess
import tempfile
from contextlib import ExitStack
from pathlib import Path

from bench.akv_server import AkvServer
from bench.options import Options
from bench.restores import random_prompt
from bench.results import REPO_ROOT, Result, require
from bench.vllm.server import SMOLLM2, VllmServer, connector_config
from controlplane.base.programs import python_module

_UNIT = "seconds saved"
_LOG_DIR = REPO_ROOT / "build/bench/saved-prefill"


def run(options: Options, result: Result) -> None:
    """vLLM on CPU: akv's estimate of the prefill time saved, against an engine without akv.

    Both engines get each prefix twice, with different questions, and their own caches are emptied in between.
    The measured saving is the difference between their times to the first token of the second request.
    """
    require(subprocess.call([REPO_ROOT / "tools/setup-engines"]) == 0, "could not install vLLM")
    result.shows_ranges = True
    result.conditions = {"model": SMOLLM2, "dtype": "float32"}
    with tempfile.TemporaryDirectory(prefix="akv-") as name, ExitStack() as stack:
        directory = Path(name, "server")
        server = stack.enter_context(AkvServer(directory, "--capacity=2G"))
        server.wait_ready()
        config = connector_config(socket=server.paths.gateway_socket)
        with_akv = stack.enter_context(VllmServer("akv", SMOLLM2, _LOG_DIR, kv_transfer_config=config))
        without = stack.enter_context(VllmServer("no connector", SMOLLM2, _LOG_DIR))
        engines = (with_akv.wait_ready(), without.wait_ready())
        for repeat in range(options.repeats):
            for tokens in (512,) if options.quick else (512, 2048, 6144):
                prefix = random_prompt(tokens, (tokens, repeat))
                before = _estimate(directory)
                ttft_with_akv, ttft_without = (_second_ttft(engine, prefix) for engine in engines)
                result.add(f"{tokens:,} tokens", "estimated", _UNIT, _estimate(directory) - before)
                result.add(f"{tokens:,} tokens", "measured", _UNIT, ttft_without - ttft_with_akv)
    result.add_ratios(_UNIT, "estimated", "measured")


def _second_ttft(engine: VllmServer, prefix: list[int]) -> float:
    engine.complete(prefix + random_prompt(64, "first"), max_tokens=1)
    engine.drop_local_cache()
    engine.complete([0], max_tokens=1)  # akv checks the weights after a reset, which is not to be measured.
    return engine.complete(prefix + random_prompt(64, "second"), max_tokens=1).ttft


def _estimate(directory: Path) -> float:
    status = subprocess.check_output(python_module("akv.cli", "status", "--json", "--dir", directory))
    return float(json.loads(status)["traffic"]["total"]["saved_prefill_seconds"] or 0)
