"""The part of the benchmark `vllm-ttft` that restores Llama-70B's blocks, at full size, to an emulated GPU.

The GPU's work takes no time, so TTFT is the time of vLLM's scheduler, the connector and the storage.
"""

from __future__ import annotations

import random
import shutil
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

from akv.cli.local import LocalCluster
from bench.drives import DRIVES_ONLY, ThrottledCluster, raid0, throttled_drives, unavailable_reason
from bench.measure import shuffled
from bench.options import Options
from bench.read_paths import expect_drive_reads
from bench.results import Result, require
from bench.vllm.emulated.client import Emulator
from bench.vllm.emulated.config import EngineConfig, Gpu
from bench.vllm.emulated.layouts import DENSE
from bench.vllm.server import connector_config, fs_tier_config

if TYPE_CHECKING:
    from bench.vllm.emulated.engine import Engine

_CONNECTOR, _FS_TIER = "AkvConnector", "vLLM fs tier"
_TTFT, _RATIO = "warm TTFT of Llama-70B, emulated GPU, ms", "warm TTFT of Llama-70B / vLLM fs tier, paired, %"
_ONE_DRIVE = "one drive"
_TARGET_PERCENT = 110

_LLAMA_70B = replace(
    DENSE.with_config(num_hidden_layers=80, num_key_value_heads=8, head_dim=128), block_size=16
)
_BLOCK_BYTES = 5 << 20
_POOL_BYTES = 1 << 30  # Holds a request of max_model_len.
_SPARE_TOKENS = 512
_ROUNDS = 3  # For each pair of engines.
_CARD_BYTES = 2 << 30
# Loop devices in memory, by case: their number, and the bytes per second of each.
_LOOP_DEVICES = {
    "one drive in memory, the tier on btrfs": (1, None),
    "4 drives of 100 MB/s, the tier on btrfs RAID 0": (4, 100_000_000),
}


def measure(options: Options, result: Result) -> None:
    """Measure akv and vLLM's filesystem tier, on the file system of $TMPDIR and on separate loop devices."""
    tokens = 256 if options.quick else 2048
    result.conditions["emulated"] = {"tokens": tokens, "block_bytes": _BLOCK_BYTES}
    with LocalCluster(cards=0, settings=DRIVES_ONLY) as cluster, Emulator(cluster.directory) as emulator:
        cluster.add_card(_CARD_BYTES, persistent=True, options=["--direct"])
        cluster.wait_active()
        testbed = _Testbed(_ONE_DRIVE, cluster, emulator, cluster.directory / "fs", tokens)
        # Each repeat starts new engines to sample different memory pages, because a virtual disk can read
        # into some pages several times faster than into others.
        for repeat in range(2 if options.quick else 4 * options.repeats):
            testbed.compare(repeat, result)
    result.add(_ONE_DRIVE, "target, at most", _RATIO, _TARGET_PERCENT)
    if reason := unavailable_reason():
        print(f"Skipping the loop devices, because {reason}")
    elif shutil.which("mkfs.btrfs") is None:
        print("Skipping the loop devices, because RAID 0 needs btrfs; run `apt-get install btrfs-progs`")
    else:
        for case in _LOOP_DEVICES:
            _measure_loop_devices(case, tokens, result)


def _measure_loop_devices(case: str, tokens: int, result: Result) -> None:
    count, bytes_per_s = _LOOP_DEVICES[case]
    with (
        throttled_drives(count, _CARD_BYTES, bytes_per_s=bytes_per_s) as card_drives,
        throttled_drives(count, _CARD_BYTES, bytes_per_s=bytes_per_s) as tier_drives,
        ThrottledCluster(card_drives, _CARD_BYTES // 2) as cluster,
        raid0(tier_drives.paths) as folder,
    ):
        emulator = Emulator(cluster.directory)
        emulator.launcher = tier_drives.launcher  # The tier reads in its engine's process.
        with emulator:
            testbed = _Testbed(case, cluster, emulator, folder, tokens)
            for repeat in range(2):
                testbed.compare(repeat, result)


@dataclass(frozen=True)
class _Testbed:
    """The storage of both systems, and the length of the prompt that they restore."""

    case: str
    cluster: LocalCluster
    emulator: Emulator
    tier_folder: Path
    tokens: int

    @property
    def _prompt(self) -> bytes:
        return random.Random(0).randbytes(self.tokens + 1)  # Full blocks, and one token to compute.

    def compare(self, repeat: int, result: Result) -> None:
        """Start an engine for each system, and measure each engine's restore of the prompt in every round."""
        with ExitStack() as stack:
            # Alternate the start order, so that neither system always allocates its memory first.
            names = (_CONNECTOR, _FS_TIER) if repeat % 2 else (_FS_TIER, _CONNECTOR)
            engines = {name: self._start_engine(stack, name) for name in names}
            for engine in engines.values():
                # This request stores the prompt in the first repeat, and is a warm-up in later repeats.
                engine.complete(self._prompt)
            for round_number in range(_ROUNDS):
                order = shuffled(engines, repeat, round_number)
                ttft = {name: self._restore(name, engines[name]) for name in order}
                for name in (_CONNECTOR, _FS_TIER):
                    result.add(self.case, name, _TTFT, 1e3 * ttft[name])
                result.add(self.case, _CONNECTOR, _RATIO, 100 * ttft[_CONNECTOR] / ttft[_FS_TIER])

    def _start_engine(self, stack: ExitStack, name: str) -> Engine:
        if name == _FS_TIER:
            connector = stack.enter_context(fs_tier_config(self.tier_folder, _POOL_BYTES))
        else:
            # This GPU computes in no time, so akv would otherwise choose to recompute.
            socket = str(self.cluster.gateway.socket)
            connector = connector_config(socket=socket, always_load=True)
        max_tokens = self.tokens + _SPARE_TOKENS
        blocks = max_tokens // _LLAMA_70B.block_size + 1
        config = EngineConfig(_LLAMA_70B, blocks, connector, {"max_model_len": max_tokens}, Gpu(checks=False))
        return stack.enter_context(self.emulator.engine(config, self.cluster.log_dir / f"{name}.log"))

    def _restore(self, name: str, engine: Engine) -> float:
        """Empty the engine's own caches, and return the prompt's TTFT in seconds."""
        require(engine.reset(), f"{name} kept its prefix cache")
        engine.complete([0])  # akv checks the weights after a reset. Keep that check out of the measurement.
        blocks = self.tokens // _LLAMA_70B.block_size
        reader = self.cluster.gateway.dataplane.pid if name == _CONNECTOR else None
        with expect_drive_reads(name, blocks * _BLOCK_BYTES, reader):
            reply = engine.complete(self._prompt)
            require(reply.external_tokens == self.tokens, f"{name} restored {reply.external_tokens} tokens")
        assert reply.ttft is not None
        return reply.ttft
