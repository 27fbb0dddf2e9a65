"""akv's memory tier beside the caches in host memory of LMCache and Mooncake, and the cost of filling it."""

from __future__ import annotations

import tempfile
from collections import deque
from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from itertools import product
from pathlib import Path

from bench.akv_server import NO_MEMORY_TIER
from bench.measure import format_size, shuffled
from bench.options import Options
from bench.results import BenchmarkError, Result
from bench.rivals.install import install, pinned_packages
from bench.rivals.memory_caches import CACHES, LMCACHE, Akv, MemoryCache, Sample
from bench.rivals.systems import AKV, Launcher
from bench.rivals.worker import new_keys

HIT_RATE = "hits, GB/s"
HIT_CPU = "hits, CPU s/GB"
FILL_CPU = "akv on its drive, CPU s/GB"
STORE_RATE = "stores, GB/s"

_SIZES = (1 << 20, 10 << 20)
_BATCHES = (1, 32)
_SAMPLE_BYTES = 320 << 20
_QUICK_SAMPLE_BYTES = 32 << 20
# A sample is repeated if the tier's pages were not yet ready, or were reclaimed by the kernel.
_ATTEMPTS = 8
_NO_PAGES = (
    "akv's memory tier kept losing values; check that the tier is on, and that the host has idle memory"
)


@dataclass(frozen=True)
class _Case:
    size: int
    batch: int
    sample_bytes: int

    @property
    def title(self) -> str:
        return f"{format_size(self.size)} x{self.batch}"

    def new_batches(self) -> list[list[str]]:
        return [new_keys(self.batch) for _ in range(self.sample_bytes // (self.size * self.batch))]


def run(options: Options, result: Result) -> None:
    """Hits from host memory in akv, LMCache and Mooncake (downloads them), and the cost of akv's fills."""
    names = options.select_systems(CACHES)
    peers = install(options.peers_dir, names)
    sizes = options.sizes or (_SIZES[:1] if options.quick else _SIZES)
    batches = options.batches or _BATCHES
    call_bytes = max(sizes) * max(batches)
    sample_bytes = max(_QUICK_SAMPLE_BYTES if options.quick else _SAMPLE_BYTES, call_bytes)
    result.conditions = {"bytes_per_sample": sample_bytes, "packages": pinned_packages(names)}
    cases = [_Case(size, batch, sample_bytes) for size, batch in product(sizes, batches)]
    with ExitStack() as stack:

        def new_launcher() -> Launcher:
            directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="akv-"))
            return Launcher(stack, Path(directory), peers, call_bytes)

        selected = (CACHES[name] for name in names)
        caches = {title: create(new_launcher(), sample_bytes) for title, create in selected}
        for case in cases:
            _compare_hits(caches, case, options.repeats, result)
        if AKV in caches:
            # The default tier would prepare more pages during every store. This one soon has all its pages.
            small_tier = Akv(new_launcher(), sample_bytes, f"--memory-tier={sample_bytes * 5 // 4}")
            no_tier = Akv(new_launcher(), sample_bytes, NO_MEMORY_TIER)
            caches[AKV] = small_tier
            for size in sizes:
                case = _Case(size, max(batches), sample_bytes)
                _compare_fills(no_tier, small_tier, case, options.repeats, result)
        for case in cases:
            _compare_stores(caches, case, options.repeats, result)


def _compare_hits(caches: Mapping[str, MemoryCache], case: _Case, repeats: int, result: Result) -> None:
    batches = case.new_batches()
    for cache in caches.values():
        cache.prepare(case.size, case.batch)
        cache.measure("PUT", batches)
    for repeat in range(repeats):
        hits = {title: _hit(caches[title], batches) for title in shuffled(caches, repeat, case)}
        samples = {title: hits[title] for title in caches}
        if LMCACHE in caches:
            samples[f"{LMCACHE}, no copy"] = caches[LMCACHE].measure("BORROW", batches)
        for title, sample in samples.items():
            result.add(case.title, title, HIT_RATE, sample.gb_per_second)
            result.add(case.title, title, HIT_CPU, sample.cpu_seconds_per_gb)
    for cache in caches.values():
        cache.delete(batches)


def _hit(cache: MemoryCache, batches: list[list[str]]) -> Sample:
    """Read until all values come from memory. A read from akv's drive puts the value back into the tier."""
    for _ in range(_ATTEMPTS):
        sample = cache.measure("GET", batches)
        if not sample.drive_hits:
            return sample
    raise BenchmarkError(_NO_PAGES)


def _compare_stores(caches: Mapping[str, MemoryCache], case: _Case, repeats: int, result: Result) -> None:
    for cache in caches.values():
        cache.prepare(case.size, case.batch)
    for repeat in range(repeats):
        samples = {title: _store(caches[title], case) for title in shuffled(caches, repeat, case)}
        for title in caches:
            result.add(case.title, title, STORE_RATE, samples[title].gb_per_second)


def _store(cache: MemoryCache, case: _Case) -> Sample:
    """Store and delete new values, until all of them have entered memory."""
    for _ in range(_ATTEMPTS):
        batches = case.new_batches()
        sample = cache.measure("PUT", batches)
        cache.delete(batches)
        if not sample.skipped_fills:
            return sample
    raise BenchmarkError(_NO_PAGES)


def _compare_fills(without_tier: Akv, with_tier: Akv, case: _Case, repeats: int, result: Result) -> None:
    baseline = _DriveWorkload(without_tier, case)
    filling = _DriveWorkload(with_tier, case)
    for repeat in range(repeats):
        samples = {workload: workload.measure() for workload in shuffled((baseline, filling), repeat)}
        for operation in ("store", "read"):
            off = samples[baseline][operation].cpu_seconds_per_gb
            on = samples[filling][operation].cpu_seconds_per_gb
            for column, value in (("tier off", off), ("filling the tier", on), ("difference", on - off)):
                result.add(f"{operation} {case.title}", column, FILL_CPU, value)
    baseline.clear()
    filling.clear()


class _DriveWorkload:
    """Stores new values, and reads those of two rounds earlier, which a small tier has evicted."""

    def __init__(self, cache: Akv, case: _Case) -> None:
        self._cache = cache
        self._case = case
        self._stored: deque[list[list[str]]] = deque()
        cache.prepare(case.size, case.batch)
        self._store()
        self._store()
        self.measure()

    def measure(self) -> dict[str, Sample]:
        """Return the samples of a round whose reads all came from the drive, and that skipped no fill."""
        for _ in range(_ATTEMPTS):
            put = self._store()
            oldest = self._stored.popleft()
            get = self._cache.measure("GET", oldest)
            self._cache.delete(oldest)
            if not (put.skipped_fills or get.skipped_fills or get.memory_hits):
                return {"store": put, "read": get}
        raise BenchmarkError(_NO_PAGES)

    def clear(self) -> None:
        while self._stored:
            self._cache.delete(self._stored.pop())

    def _store(self) -> Sample:
        self._stored.append(self._case.new_batches())
        return self._cache.measure("PUT", self._stored[-1])
