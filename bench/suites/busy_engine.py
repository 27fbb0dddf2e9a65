"""The connector's stores and loads while the model's thread is busy, and competes with them for the GIL."""

from __future__ import annotations

import sys
import tempfile
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from itertools import islice
from pathlib import Path

from akv.cli.local.gateway import GatewayMonitor
from akv.cli.local.process import wait_until
from bench.busy_engine.engine import CARD_BYTES, MODEL, OPTIONS, CpuTimes, Job, ProbedEngine
from bench.gpu.engine import LOGS
from bench.gpu.workloads import TAIL_TOKENS, USERS, first_token
from bench.measure import shuffled
from bench.options import Options
from bench.restores import AKV, random_prompt
from bench.results import BenchmarkError, Result, require

TIMES = "ms"
CPU = "CPU s/GB stored"

_TOKENS = 24_000
_QUICK_TOKENS = 4096
_USER_TOKENS = 12_000
_WARM_UP_TOKENS = 30
_LOAD_ATTEMPTS = 5
# Each poll takes CPU time from the processes that are being measured.
_POLL_SECONDS = 0.1


def run(options: Options, result: Result) -> None:
    """A long prompt's store and load beside decoding requests, in vLLM's CUDA build on the null GPU.

    This clone and each clone of `--against` have an engine and a server of their own, and take turns.
    """
    tokens = _QUICK_TOKENS if options.quick else _TOKENS
    baselines = {clone.resolve().name: clone.resolve() / ".venv/bin/python" for clone in options.against}
    pythons = {AKV: Path(sys.executable)} | baselines
    require(len(pythons) > len(options.against), f"give each --against folder its own name, other than {AKV}")
    result.shows_ranges = True
    result.conditions = {"tokens": tokens, "users": USERS, "options": OPTIONS, "card_bytes": CARD_BYTES}
    with tempfile.TemporaryDirectory(prefix="akv-") as folder, ExitStack() as stack:
        engines = {
            name: ProbedEngine(f"busy-{name}", python, Path(folder, str(number)))
            for number, (name, python) in enumerate(pythons.items())
        }
        print(f"starting {', '.join(engines)}; the logs are in {LOGS}", flush=True)
        for engine in engines.values():
            stack.enter_context(engine)
        for engine in engines.values():
            engine.wait_ready()
        for engine in engines.values():
            engine.wait_caching()
            _measure(engine, tokens, "warm-up")
        for number in range(options.repeats):
            samples = {name: _measure(engines[name], tokens, number) for name in shuffled(engines, number)}
            for name in engines:
                for (table, row), value in samples[name].items():
                    result.add(row, name, table, value)
    for name in baselines:
        result.add_ratios(TIMES, AKV, name)
        result.add_ratios(CPU, AKV, name)


def _measure(engine: ProbedEngine, tokens: int, seed: object) -> dict[tuple[str, str], float]:
    """Store a new prompt and load it again. Return the samples by table and row."""
    prompt = random_prompt(tokens + TAIL_TOKENS, seed)
    size = tokens * MODEL.token_bytes
    with engine.monitor() as monitor:
        with _decoding_users(engine):
            counters_before = _counters(monitor)
            cpu_before = engine.cpu()
            store_seconds = _time_jobs(engine, "store", prompt)
            _wait_for_card(engine, monitor)
            cpu = _cpu_rows(cpu_before, engine.cpu())
        counted = _counters(monitor) - counters_before
        written = counted["bytes_written"] + counted["bytes_copied"]
        require(written >= size, f"{engine.name} wrote only {written:,} of {size:,} bytes to its card")
        load_seconds = _time_load_from_memory(engine, monitor, prompt, size)
    return {
        (TIMES, "store, until it can hit"): 1e3 * store_seconds,
        (TIMES, "load from memory"): 1e3 * load_seconds,
        **{(CPU, row): seconds / (size / 1e9) for row, seconds in cpu.items()},
    }


def _cpu_rows(before: CpuTimes, after: CpuTimes) -> dict[str, float]:
    """Divide the CPU seconds between two readings.

    A growing tier faults in new pages, which a full tier does not. On a virtual machine, that can cost more
    than the whole path of the store, and varies severalfold, so it has a row of its own.
    """
    path = {
        "connector": (after.connector_threads - before.connector_threads).total(),
        "gateway": (after.gateway_threads - before.gateway_threads).total(),
        "card": after.card - before.card,
    }
    new_pages = after.gateway - before.gateway - path["gateway"]
    return path | {
        "store path": sum(path.values()),
        "store path and the tier's new pages": sum(path.values()) + new_pages,
    }


@contextmanager
def _decoding_users(engine: ProbedEngine) -> Iterator[None]:
    """Empty the GPU's cache, and keep `USERS` requests decoding. They store nothing, so they start no job."""
    engine.clear_gpu_cache()
    with ExitStack() as stack:
        for user in range(USERS):
            connection = engine.send(
                [user], _USER_TOKENS, logprobs=None, kv_transfer_params={"max_offload_tokens": 0}
            )
            stack.enter_context(closing(connection))
        # The generator owns the last user's response, and would close it if it were collected.
        events = engine.events(connection)
        list(islice(events, _WARM_UP_TOKENS))
        yield
        running = engine.metric("num_requests_running")
        require(running >= USERS, f"only {running:.0f} of {USERS} users decoded until the measurement ended")
    engine.wait_idle()


def _time_jobs(engine: ProbedEngine, kind: str, prompt: list[int]) -> float:
    """Send a prompt. Return the seconds from the start of its first job of a kind to the last one's end."""
    earlier = len(engine.ended_jobs())
    first_token(engine, prompt)

    def all_jobs() -> list[Job] | None:
        jobs = [job for job in engine.ended_jobs()[earlier:] if job.kind == kind]
        require(all(job.succeeded for job in jobs), f"a {kind} failed; see {engine.log_file}")
        return jobs if sum(job.tokens for job in jobs) >= len(prompt) - TAIL_TOKENS else None

    description = f"{engine.name} to {kind} the whole prompt"
    jobs = wait_until(all_jobs, description, processes=[engine], every=_POLL_SECONDS)
    return max(job.ended for job in jobs) - min(job.started for job in jobs)


def _wait_for_card(engine: ProbedEngine, monitor: GatewayMonitor) -> None:
    wait_until(
        lambda: not _counters(monitor)["prefix_copies_pending"],
        f"{engine.name} to write its backlog",
        processes=[engine],
        every=_POLL_SECONDS,
    )


def _time_load_from_memory(
    engine: ProbedEngine, monitor: GatewayMonitor, prompt: list[int], size: int
) -> float:
    """Return the seconds of the first load that reads every byte from the memory tier.

    Some virtual machines reclaim the tier's idle pages within seconds. A load from the card refills them.
    """
    for _ in range(_LOAD_ATTEMPTS):
        before = _counters(monitor)
        with _decoding_users(engine):
            seconds = _time_jobs(engine, "load", prompt)
        from_memory = (_counters(monitor) - before)["memory_bytes_read"]
        if from_memory >= size:
            return seconds
        print(f"{engine.name} read {from_memory:,} of {size:,} bytes from memory; loading again", flush=True)
    raise BenchmarkError(f"{engine.name} never loaded the whole prompt from memory; is memory short?")


def _counters(monitor: GatewayMonitor) -> Counter[str]:
    return Counter(dict(monitor.status().counters))
