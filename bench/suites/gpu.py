"""akv against vLLM's own caches, with real vLLM on a real GPU."""

from __future__ import annotations

import json
import os
import shutil
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import psutil

from bench.gpu import models
from bench.gpu.comparison import TRANSFER, Comparison
from bench.gpu.engine import IS_REHEARSAL, LOGS, allow_interrupts
from bench.gpu.systems import TITLES, Sizes, start_system
from bench.options import Options
from bench.restores import DRIVE, MEMORY
from bench.results import REPO_ROOT, Result, format_number, require
from controlplane.base.units import format_bytes

LIMITS = "limits, GB/s"
_FULL = Sizes(models.LLAMA_8B)
_QUICK = Sizes(models.LLAMA, divisor=4)
# Two of the systems have vLLM's CPU tier, which is a file in /dev/shm.
_SHARED_POOLS = 2
_LIMIT_ROWS = {
    "to_gpu": "pinned memory to the GPU",
    "from_gpu": "the GPU to pinned memory",
    "from_drive": "direct reads of the drive",
    "to_drive": "direct writes to the drive",
}


def run(options: Options, result: Result) -> None:
    """Llama-8B's shape on your GPU and your vLLM: no cache, akv, vLLM's CPU caches and its filesystem tier.

    As many systems run side by side as the GPU and the host hold. The checkpoint and the caches' files are in
    $TMPDIR. Every sample is printed and saved with the logs at once, in case the run is cut short.
    """
    names = options.select_systems(TITLES)
    require(options.quick or not IS_REHEARSAL, "the null GPU's times mean nothing; add --quick")
    allow_interrupts()
    sizes = _QUICK if options.quick else _FULL
    started = time.monotonic()

    def report(text: str) -> None:
        print(f"[{time.monotonic() - started:3.0f} s] {text}", flush=True)

    def record(row: str, column: str, table: str, value: float) -> None:
        result.add(row, column, table, value)
        result.model_copy(update={"partial": True}).save(LOGS)
        if column != TRANSFER:
            report(f"{table} | {row} | {column}: {format_number(value)}")

    failures: dict[str, str] = {}
    with tempfile.TemporaryDirectory(prefix="akv-") as folder_name:
        folder = Path(folder_name)
        limits = json.loads(models.run_python(REPO_ROOT / "bench/gpu/limits.py", folder))
        groups = list(_groups(names, sizes, limits["free_gpu_bytes"], folder))
        _describe(result, limits, sizes)
        rates = limits["bytes_per_second"]
        for name, row in _LIMIT_ROWS.items():
            record(row, "measured", LIMITS, rates[name] / 1e9)
        report(f"writing {sizes.model.name}")
        checkpoint = sizes.model.write(folder)
        for group in groups:
            report(f"starting {', '.join(group)}; the logs are in {LOGS}")
            with ExitStack() as stack:
                systems = [start_system(stack, name, checkpoint, folder / name, sizes) for name in group]
                os.sync()  # The checkpoint must not compete with the caches for the drive.
                hit_rates = {MEMORY: rates["to_gpu"], DRIVE: rates["from_drive"]}
                comparison = Comparison(systems, sizes, options.repeats, hit_rates, record)
                comparison.run()
                failures |= comparison.failures
    require(not failures, f"{', '.join(failures)} failed; the other results and the logs are in {LOGS}")
    _sort_columns(result)


def _groups(names: Sequence[str], sizes: Sizes, free_gpu_bytes: int, folder: Path) -> Iterator[Sequence[str]]:
    """Divide the systems into groups that fit. Raises BenchmarkError if the host is too small for one."""
    free_host_bytes = psutil.virtual_memory().available
    count = min(free_gpu_bytes // sizes.gpu_bytes_per_system, free_host_bytes // sizes.host_bytes_per_system)
    shared_bytes = min(count, _SHARED_POOLS) * sizes.pool_bytes
    for resource, needed, free in (
        ("GPU memory", sizes.gpu_bytes_per_system, free_gpu_bytes),
        ("host memory", sizes.host_bytes_per_system, free_host_bytes),
        ("space in /dev/shm", shared_bytes, shutil.disk_usage("/dev/shm").free),  # noqa: S108
        (f"space in {folder.parent}, which TMPDIR sets", sizes.drive_bytes, shutil.disk_usage(folder).free),
    ):
        require(
            needed <= free,
            f"{sizes.model.name} needs {format_bytes(needed)} of {resource}, but {format_bytes(free)} are "
            "free; QUICK=1 runs a small model",
        )
    for start in range(0, len(names), count):
        yield names[start : start + count]


def _describe(result: Result, limits: Mapping[str, Any], sizes: Sizes) -> None:
    result.machine["gpu"] = limits["gpu"]
    result.conditions = {
        "model": sizes.model.name,
        "releases": limits["releases"],
        "pack": os.environ.get("PACK_COMMIT"),
        "engine_flags": os.environ.get("ENGINE_FLAGS", "").strip(),
        "gpu_cache_bytes": sizes.gpu_cache_bytes,
        "host_pool_bytes": sizes.pool_bytes,
        "card_bytes": sizes.card_bytes,
    }


def _sort_columns(result: Result) -> None:
    """Sort each row's columns, which were recorded in the random order of the systems' turns."""
    order = ["measured", *TITLES.values(), TRANSFER]
    for table in result.samples.values():
        for name, row in table.items():
            table[name] = {column: row[column] for column in order if column in row}
