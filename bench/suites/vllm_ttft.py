"""Time to first token and decode rate of real vLLM with and without akv."""

from __future__ import annotations

import random
import subprocess
from contextlib import ExitStack

from akv.cli.local import LocalCluster, LocalGateway
from bench.drives import DRIVES_ONLY
from bench.measure import shuffled
from bench.options import Options
from bench.read_paths import expect_drive_reads
from bench.results import REPO_ROOT, Result, require
from bench.suites import emulated_ttft
from bench.vllm.server import SMOLLM2, SMOLLM2_TOKEN_BYTES, VllmServer, connector_config, fs_tier_config

_BASELINE, _CONNECTOR, _FS_TIER = "no connector", "AkvConnector", "vLLM fs tier"
_POOL_BYTES = 512 << 20  # Holds a request of max_model_len.
_CARD_BYTES = 2 << 30
_DECODE_TOKENS = 32
_TTFT, _DECODE, _RATIO = "TTFT, ms", "decode, tokens/s", "paired ratio, %"


def run(options: Options, result: Result) -> None:
    """vLLM on CPU: warm TTFT against its filesystem tier, cold TTFT and decode rate against no connector.

    The three engines run side by side, and their requests are interleaved. Before each warm request, the
    engine's prefix cache and CPU tier are emptied. The card and the filesystem tier use direct I/O in the
    same directory.
    """
    require(subprocess.call([REPO_ROOT / "tools/setup-engines"]) == 0, "could not install vLLM")
    _measure_small_model(options, result)
    emulated_ttft.measure(options, result)


def _measure_small_model(options: Options, result: Result) -> None:
    warm_tokens, cold_tokens = (256, 256) if options.quick else (2048, 1024)
    result.conditions = {"model": SMOLLM2, "dtype": "float32", "cards": 1, "direct_io": True}
    with ExitStack() as stack:
        cluster = stack.enter_context(LocalCluster(cards=0, settings=DRIVES_ONLY))
        cluster.add_card(_CARD_BYTES, persistent=True, options=["--direct"])
        cluster.wait_active()
        configs = {
            _BASELINE: None,
            _CONNECTOR: connector_config(socket=cluster.gateway.socket),
            _FS_TIER: stack.enter_context(fs_tier_config(cluster.directory / "fs", _POOL_BYTES)),
        }
        engines = {
            name: stack.enter_context(VllmServer(name, SMOLLM2, cluster.log_dir, kv_transfer_config=config))
            for name, config in configs.items()
        }
        for engine in engines.values():
            engine.wait_ready()
        _measure_warm(engines, cluster.gateway, warm_tokens, 4 * options.repeats, result)
        _measure_cold(engines, cold_tokens, 3 * options.repeats, result)


def _prompt(length: int, seed: object) -> list[int]:
    return random.Random(str(seed)).choices(range(1000, 40_000), k=length)


def _measure_warm(
    engines: dict[str, VllmServer], gateway: LocalGateway, tokens: int, rounds: int, result: Result
) -> None:
    prompt = _prompt(tokens + 1, "warm")  # Full blocks, and one token to compute.
    expected = engines[_BASELINE].complete(prompt, max_tokens=1).token_ids
    systems = [_CONNECTOR, _FS_TIER]
    for name in systems:
        engines[name].complete(prompt, max_tokens=1)
        engines[name].wait_idle()
    for round_number in range(rounds):
        ttft = {}
        for name in shuffled(systems, round_number, "warm"):
            engines[name].drop_local_cache()
            # akv checks the weights after a reset. Keep that check out of the measurement.
            engines[name].complete([0], max_tokens=1)
            reader = gateway.dataplane.pid if name == _CONNECTOR else None
            with expect_drive_reads(name, tokens * SMOLLM2_TOKEN_BYTES, reader):
                completion = engines[name].complete(prompt, max_tokens=1)
                engines[name].wait_idle()
                restored = completion.cached_tokens
                require(restored == tokens, f"{name} restored {restored} tokens")
            require(completion.token_ids == expected, f"{name} changed the output")
            ttft[name] = completion.ttft
        for name in systems:
            result.add(f"warm, {tokens:,} tokens", name, _TTFT, 1e3 * ttft[name])
            if name != _FS_TIER:
                result.add(f"warm TTFT / {_FS_TIER}", name, _RATIO, 100 * ttft[name] / ttft[_FS_TIER])


def _measure_cold(engines: dict[str, VllmServer], tokens: int, rounds: int, result: Result) -> None:
    case = f"cold, {tokens:,} tokens"
    for round_number in range(rounds):
        ttft, rate = {}, {}
        for name in shuffled([_BASELINE, _CONNECTOR], round_number, "cold"):
            completion = engines[name].complete(_prompt(tokens, round_number), 1 + _DECODE_TOKENS)
            engines[name].wait_idle()
            ttft[name], rate[name] = completion.ttft, _DECODE_TOKENS / (completion.duration - completion.ttft)
            result.add(case, name, _TTFT, 1e3 * ttft[name])
            result.add(case, name, _DECODE, rate[name])
        result.add(f"cold TTFT / {_BASELINE}", _CONNECTOR, _RATIO, 100 * ttft[_CONNECTOR] / ttft[_BASELINE])
        result.add(f"decode rate / {_BASELINE}", _CONNECTOR, _RATIO, 100 * rate[_CONNECTOR] / rate[_BASELINE])
    for operation in ("load", "store"):
        failed = engines[_CONNECTOR].metric(f"akv_{operation}_failed_blocks_total")
        require(
            not failed, f"{_CONNECTOR} failed to {operation} {failed:.0f} blocks; is the machine overloaded?"
        )
