"""Predictions of `akv size` for models with large and small KV caches, on a server with eight drives."""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from bench.model_configs import CONFIGS
from bench.options import Options
from bench.results import Result, markdown_table, require

SAVED = "prefill saved, %"
READ_LOAD = "read bandwidth needed, % of the drives'"
_MEMORY_HITS = "hits in memory, %"
_DRIVE_HITS = "hits on the drives, %"
_WEAR = "drive writes per day"
_KIB_PER_TOKEN = "KiB per token"  # noqa: S105 - no password

SERVER = "--tensor-parallel-size 8 --drives 8 --drive-size 3.84TB --host-memory 1T"
# Each model's `--kv-cache-dtype`. FP8 halves the cache of GLM-5.2, which favours host memory.
_MODELS = {"Llama-3.3-70B": "auto", "GLM-5.2": "fp8", "gpt-oss-120b": "auto", "DeepSeek-V4-Flash": "auto"}
_REQUEST_RATES = (1, 4)
_TIMEOUT_SECONDS = 600


def run(options: Options, result: Result) -> None:
    """The prefill that drives save over host memory for four models, as `akv size` predicts it.

    The prediction is deterministic, so it is not repeated. A column of the result is a request rate.
    """
    result.conditions = {"trace": options.trace.name if options.trace else "generated", "options": SERVER}
    cases = [(model, rate) for model in _MODELS for rate in _REQUEST_RATES]
    for model, rate in cases[-1:] if options.quick else cases:
        report = _predict(model, rate, options.trace)
        figures = {
            _KIB_PER_TOKEN: report["bytes_per_token"] / 1024,
            _MEMORY_HITS: 100 * report["host_memory_hit_ratio"],
            _DRIVE_HITS: 100 * report["on_drives"]["hit_ratio"],
            SAVED: 100 * report["gain_over_host_memory"],
            READ_LOAD: 100 * report["hit_tokens_per_s"] / report["restore_tokens_per_s"],
            _WEAR: report["on_drives"]["drive_writes_per_day"],
        }
        title = model if _MODELS[model] == "auto" else f"{model}, {_MODELS[model].upper()} KV"
        for unit, value in figures.items():
            result.add(title, str(rate), unit, value)


def table(result: Result) -> str:
    """Render one row for each model and request rate."""
    rows = (
        [model, rate, *(f"{samples[model][rate][0]:.1f}" for samples in result.samples.values())]
        for model, rates in result.samples[SAVED].items()
        for rate in rates
    )
    caption = "Trace: {trace}. Options: `{options}`.".format(**result.conditions)
    return f"{markdown_table(['predicted', 'requests/s', *result.samples], rows)}\n\n{caption}"


def _predict(model: str, rate: int, trace: Path | None) -> dict[str, Any]:
    with tempfile.TemporaryDirectory(prefix="akv-") as directory:
        Path(directory, "config.json").write_text(json.dumps(CONFIGS[model]))
        command = [sys.executable, "-m", "akv.cli", "size", directory, "--json", *SERVER.split()]
        command += ["--kv-cache-dtype", _MODELS[model], "--request-rate", str(rate)]
        if trace:
            command += ["--trace", str(trace)]
        process = subprocess.run(
            command, capture_output=True, text=True, timeout=_TIMEOUT_SECONDS, check=False
        )
    require(process.returncode == 0, process.stderr.strip())
    return dict(json.loads(process.stdout))
