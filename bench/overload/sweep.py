"""Replays the same conversations with and without akv, at rising loads and through a burst."""

from __future__ import annotations

import json
import random
import statistics
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from itertools import chain
from pathlib import Path

import psutil

from bench.links import ShapedCluster
from bench.measure import percentile
from bench.overload.cases import AKV, NO_CACHE
from bench.overload.models import MODELS
from bench.overload.testbed import CARD_BYTES, LOG_DIR, Testbed, replay, restored_tokens, ttft
from bench.overload.workload import Phase, Workload, generate
from bench.results import Result, markdown_table
from bench.vllm.emulated.client import Emulator
from bench.vllm.emulated.config import Arrival

MEDIAN = "median TTFT, s"
P99 = "p99 TTFT, s"
TRAFFIC = "GB/s"
RECOVERY = "recovery, s"
RUN = "run"
BURST = "burst"

_CALM_LOAD = 0.5
_BURST_LOAD = 4.0
_POLL_SECONDS = 0.01


@dataclass(frozen=True)
class Sweep:
    """The parameters of one model's runs. See `python -m bench.overload --help`."""

    model: str = "dense"
    loads: Sequence[float] = (0.5, 1, 2, 4)
    seconds: float = 30.0
    burst_seconds: float = 10.0
    engines: int = 4
    cards: int = 2
    gbps: float | None = None
    tokens: int = 100_000
    path: str = "pool"
    ranks: int = 1
    warm_tokens: int = 20_000
    seed: int = 0
    options: Mapping[str, object] = field(default_factory=dict)


@dataclass(frozen=True)
class Turn:
    """An answered request. Its times are in seconds since the start of the run."""

    arrived: float
    answered: float
    restored_tokens: int = 0


def recovery_seconds(turns: Sequence[Turn], burst_end: float, engines: int) -> float:
    """Return the time from the end of a burst until no more requests await a token than there are engines."""
    times = [burst_end, *(turn.answered for turn in turns if turn.answered > burst_end)]
    calm = (at for at in times if sum(turn.arrived <= at < turn.answered for turn in turns) <= engines)
    return min(calm) - burst_end


def run_sweep(emulator: Emulator, sweep: Sweep, result: Result) -> None:
    """Add cases with names like `Llama-70B, 0.5` and `Llama-70B, burst` to `result`."""
    model = MODELS[sweep.model]
    gbps = sweep.gbps or model.card_gbps
    runs = _runs(sweep, sweep.cards * gbps * 1e9 / model.token_bytes)
    workloads = {
        name: generate(runs[name], sweep.engines, sweep.tokens, f"{sweep.seed} {name}") for name in runs
    }
    histories = max((workload.histories for workload in workloads.values()), key=len)
    result.conditions[model.name] = {
        "engines": sweep.engines,
        "prefill, tokens/s": model.tokens_per_second,
        "KV per token, bytes": model.token_bytes,
        "cards": sweep.cards,
        "link, GB/s": gbps,
        "bytes divided by": round(model.scale),
    }
    print(f"{model.name}: storing {len(histories)} conversations", flush=True)
    with ShapedCluster(cards=sweep.cards, capacity=CARD_BYTES, gateways=sweep.engines) as cluster:
        log_dir = LOG_DIR / sweep.model
        testbed = Testbed(emulator, cluster, model, log_dir, sweep.path, sweep.ranks, _POLL_SECONDS)
        testbed.store(histories)
        testbed.limit_links(gbps)
        for name, phases in runs.items():
            case = f"{model.name}, {name}"
            started = time.monotonic()
            read_before = testbed.card_bytes("read")
            systems = _replay(testbed, sweep, workloads[name], case, result)
            _log_turns(log_dir / f"turns-{name}.md", workloads[name], systems)
            for system, turns in systems.items():
                waits = [turn.answered - turn.arrived for turn in turns]
                result.add(case, system, MEDIAN, statistics.median(waits))
                result.add(case, system, P99, percentile(waits, 99))
                if name == BURST:
                    burst_end = phases[0].seconds + phases[1].seconds
                    result.add(
                        model.name, system, RECOVERY, recovery_seconds(turns, burst_end, sweep.engines)
                    )
            seconds = max(sum(phase.seconds for phase in phases), *(turn.answered for turn in systems[AKV]))
            useful = model.token_bytes * sum(turn.restored_tokens for turn in systems[AKV])
            result.add(case, "useful", TRAFFIC, useful / seconds / 1e9)
            result.add(case, "read", TRAFFIC, (testbed.card_bytes("read") - read_before) / seconds / 1e9)
            medians = ", ".join(
                f"{system} {row[0]:.1f} s" for system, row in result.samples[MEDIAN][case].items()
            )
            print(f"{case}: took {time.monotonic() - started:.0f} s; median TTFT: {medians}", flush=True)


def _runs(sweep: Sweep, bandwidth: float) -> dict[str, list[Phase]]:
    """Return the phases of each run. `bandwidth` is that of all cards, in tokens per second."""
    # Light loads last longer, because they have few requests and leave no backlog.
    runs = {
        f"{load:g}": [Phase(sweep.seconds * max(1, 2 / load) ** 0.5, load * bandwidth)]
        for load in sweep.loads
    }
    if sweep.burst_seconds:
        runs[BURST] = [
            Phase(sweep.burst_seconds / 2, _CALM_LOAD * bandwidth),
            Phase(sweep.burst_seconds, _BURST_LOAD * bandwidth),
            Phase(sweep.burst_seconds * 2.5, _CALM_LOAD * bandwidth),
        ]
    return runs


def _replay(
    testbed: Testbed, sweep: Sweep, workload: Workload, case: str, result: Result
) -> dict[str, list[Turn]]:
    """Run both systems side by side on new engines, so that the machine's noise affects both."""
    rng = random.Random(case)
    with ExitStack() as stack:
        gateways = [*range(sweep.engines), *[None] * sweep.engines]
        engines = [stack.enter_context(testbed.engine(gateway, **sweep.options)) for gateway in gateways]
        if sweep.warm_tokens:
            replay(engines, [[Arrival(0, rng.randbytes(sweep.warm_tokens))] for _ in engines])
            for engine in engines:
                engine.wait_idle()
        psutil.cpu_percent()
        outcomes = replay(engines, 2 * workload.arrivals)
        cpu_percent = psutil.cpu_percent()
        metrics = [engine.stats().metrics for engine in engines]
    counters = [dict(gateway.status().counters) for gateway in testbed.cluster.gateways]
    with (testbed.log_dir / "metrics.jsonl").open("a") as log:
        print(json.dumps({"run": case, "engines": metrics[: sweep.engines], "gateways": counters}), file=log)
    arrivals = list(chain(*workload.arrivals))
    result.add(case, "requests", RUN, len(arrivals))
    result.add(case, "machine's CPU, %", RUN, cpu_percent)
    for name in ("declined_loads", "lookup_failures", "load_failed_blocks", "store_dropped_blocks"):
        result.add(case, name, RUN, sum(own[f"akv_{name}"] for own in metrics))
    replies = [reply for outcome in outcomes for reply in outcome.replies]
    turns = [
        Turn(arrival.at, arrival.at + ttft(reply), restored_tokens(reply, len(arrival.prompt)))
        for arrival, reply in zip(2 * arrivals, replies, strict=True)
    ]
    return {AKV: turns[: len(arrivals)], NO_CACHE: turns[len(arrivals) :]}


def _log_turns(path: Path, workload: Workload, systems: Mapping[str, list[Turn]]) -> None:
    prompts = [(engine, len(turn.prompt)) for engine, own in enumerate(workload.arrivals) for turn in own]
    rows = []
    for (engine, tokens), cached, plain in zip(prompts, systems[AKV], systems[NO_CACHE], strict=True):
        waits = [turn.answered - turn.arrived for turn in (cached, plain)]
        rows.append([cached.arrived, engine, tokens, cached.restored_tokens, *waits])
    header = ["arrived, s", "engine", "tokens", "restored", "TTFT, s", "without akv"]
    cells = ([f"{round(value, 1):g}" for value in row] for row in sorted(rows))
    path.write_text(markdown_table(header, cells) + "\n")
