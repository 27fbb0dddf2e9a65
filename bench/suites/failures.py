"""The same faults applied to akv, vLLM's filesystem tier and Mooncake Store.

See docs/reference/benchmarks.md#under-failure.
"""

from __future__ import annotations

import json
import tempfile
from collections.abc import Sequence
from itertools import product
from pathlib import Path

from rich.progress import Progress, TimeElapsedColumn

from akv.cli.local.process import Process, wait_until
from bench.failures import workload
from bench.failures.faults import FAULTS
from bench.failures.report import HANG, KILL, METADATA, ROLL, TITLES
from bench.failures.trial import ISOLATE
from bench.options import Options
from bench.results import REPO_ROOT, Result, require
from bench.rivals.install import Installation, install, run_command
from bench.vllm.server import ENGINE_PYTHON
from controlplane.base.programs import find_program, python_module

# The hang is longer than Mooncake's transfer timeout of 60 s, and the other faults are longer than its client
# TTL of 10 s. Each duration is a multiple of `TURN_SECONDS`, so that all conversations count equally.
_FAULT_SECONDS = {HANG: 75, KILL: 30, ROLL: 30, METADATA: 30}
_QUICK_SECONDS = 5
_TRIAL_TIMEOUT = 1200.0


def run(options: Options, result: Result) -> None:
    """Wrong bytes, stalls and hits of akv, vLLM's filesystem tier and Mooncake Store under six faults."""
    names = options.select_systems(TITLES)
    durations = dict.fromkeys(_FAULT_SECONDS, _QUICK_SECONDS) if options.quick else _FAULT_SECONDS
    # The systems run one at a time, so that no system stalls because another one is using the cores.
    trials = list(product(FAULTS, names)) * options.repeats
    with Progress(*Progress.get_default_columns()[:2], TimeElapsedColumn()) as progress:
        task = progress.add_task("Installing the peers", total=len(trials))
        peers, versions = _install(options.peers_dir, names)
        for fault, name in trials:
            progress.update(task, description=f"{fault}: {TITLES[name]}")
            for unit, value in _run_trial(peers, fault, durations.get(fault, 0), name).items():
                result.add(fault, TITLES[name], unit, value)
            progress.console.print(f"Done: {fault}: {TITLES[name]}")
            progress.advance(task)
    result.conditions = {
        "versions": versions,
        "fault_seconds": durations,
        "block_bytes": workload.BLOCK_BYTES,
        "blocks_per_conversation": workload.BLOCKS,
        "conversations": workload.CONVERSATIONS,
        "turn_seconds": workload.TURN_SECONDS,
        "repeats": options.repeats,
        "capacity_bytes": workload.NODES * workload.NODE_BYTES,
    }


def _install(directory: Path, names: Sequence[str]) -> tuple[Installation, dict[str, str]]:
    """Install the named systems, and return the installation and their versions."""
    peers = install(directory, names)
    versions = {"etcd": run_command(find_program("etcd"), "--version").split()[2]}
    if "vllm-fs" in names:
        run_command(REPO_ROOT / "tools/setup-engines")
        versions["vLLM"] = _version(ENGINE_PYTHON, "vllm")
        [package] = (peers.directory / "packages").glob("bindfs_*.deb")
        versions["bindfs"] = package.name.split("_")[1]
    if any("mooncake" in name for name in names):
        versions["Mooncake"] = _version(peers.python, "mooncake-transfer-engine-non-cuda")
    return peers, versions


def _version(python: Path, distribution: str) -> str:
    script = f"from importlib.metadata import version; print(version({distribution!r}))"
    return run_command(python, "-c", script).strip()


def _run_trial(peers: Installation, fault: str, seconds: float, name: str) -> dict[str, float]:
    with tempfile.TemporaryDirectory(prefix="akv-") as temporary:
        output, scratch = Path(temporary, "result.json"), Path(temporary, "run")
        scratch.mkdir()
        command = python_module(
            "bench.failures.trial", output, scratch, peers.directory, fault, seconds, name
        )
        trial = Process(fault, [find_program("unshare"), *ISOLATE, *command], Path(temporary, "trial.log"))
        trial.start()
        try:
            wait_until(lambda: not trial.running, f"the end of {fault!r}", _TRIAL_TIMEOUT, every=0.5)
        finally:
            trial.kill()
        require(trial.returncode == 0, f"{fault}: {trial.read_log()[-3000:]}")
        return dict(json.loads(output.read_text()))
