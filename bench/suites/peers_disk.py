"""akv beside the disk caches of LMCache and Mooncake, in $TMPDIR with a cold page cache."""

from __future__ import annotations

import mmap
import tempfile
import time
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from pathlib import Path

import psutil

from bench.measure import cpu_seconds, format_size, shuffled
from bench.options import Options
from bench.read_paths import expect_drive_reads
from bench.results import Result, markdown_table, require
from bench.rivals.disk_caches import BACKGROUND_SECONDS, CACHES, DiskCache, Shape
from bench.rivals.install import install, pinned_packages
from bench.rivals.worker import INTACT, MISS, WRONG, new_keys

RATE = "GB/s"
CPU = "CPU s/GB"
SURVIVED = "% of values intact after SIGKILL"
WRONG_VALUES = "wrong values after one flipped byte"

_SIZES = (1 << 20, 10 << 20)
_PROMPT_BYTES = 320 << 20
_QUICK_PROMPT_BYTES = 32 << 20
_READS_PER_PROMPT = 3
_TOUCHED_PROMPTS = 4
_SETTLE_SECONDS = 3 * BACKGROUND_SECONDS
_KTHREADD_PID = 2


def run(options: Options, result: Result) -> None:
    """Throughput, CPU time, a kill and a flipped byte on a drive: akv, LMCache, Mooncake (downloads them)."""
    names = options.select_systems(CACHES)
    peers = install(options.peers_dir, names)
    prompt_bytes = _QUICK_PROMPT_BYTES if options.quick else _PROMPT_BYTES
    result.conditions = {
        "prompt_bytes": prompt_bytes,
        "packages": pinned_packages(names),
        "counts_kernel_threads": bool(_kernel_threads()),
    }
    for size in options.sizes or (_SIZES[:1] if options.quick else _SIZES):
        # One more prompt warms up, and another is stored just before the kill.
        shape = Shape(size, max(2, prompt_bytes // size), options.repeats + 2)
        with tempfile.TemporaryDirectory(prefix="akv-") as directory, ExitStack() as stack:
            caches = {}
            for name in names:
                title, create = CACHES[name]
                caches[title] = create(Path(directory, name), peers, shape)
                stack.callback(caches[title].stop)
                caches[title].start()
            _Comparison(caches, shape, result).run()


def tables(result: Result) -> str:
    flips = result.samples[WRONG_VALUES]
    rows = [
        [case, *(f"**{WRONG}**" if any(counts) else MISS for counts in flips[case].values())]
        for case in flips
    ]
    flip_table = markdown_table(["one flipped byte", *next(iter(flips.values()))], rows)
    packages = ", ".join(f"`{package}`" for package in result.conditions["packages"])
    return "\n\n".join([*map(result.table, (RATE, CPU, SURVIVED)), flip_table, f"Packages: {packages}."])


class _Comparison:
    """Caches that take turns to store and read the same prompts, and then meet the same faults."""

    def __init__(self, caches: Mapping[str, DiskCache], shape: Shape, result: Result) -> None:
        self._caches = caches
        self._shape = shape
        self._result = result
        self._gigabytes = shape.prompt_bytes / 1e9

    def run(self) -> None:
        *prompts, last = (new_keys(self._shape.batch) for _ in range(self._shape.prompts))
        warm_up, *measured = prompts
        discarded = _Comparison(self._caches, self._shape, Result(suite="warm-up"))
        for title in self._caches:
            discarded.measure_store(title, warm_up)
            discarded.measure_read(title, warm_up)
        for number, keys in enumerate(measured):
            for title in shuffled(self._caches, number):
                self.measure_store(title, keys)
        for number, keys in enumerate(measured * _READS_PER_PROMPT):
            for title in shuffled(self._caches, number):
                self.measure_read(title, keys)
        time.sleep(_SETTLE_SECONDS)
        for title in self._caches:
            self._measure_faults(title, warm_up[:2], measured[-1], last)

    def measure_store(self, title: str, keys: list[str]) -> None:
        cache = self._caches[title]
        cache.sync()
        _touch_free_memory(_TOUCHED_PROMPTS * self._shape.prompt_bytes)
        meter = _CpuMeter(cache)
        call_seconds, _ = cache.system.call("transfer", "PUT", keys)
        seconds = call_seconds + cache.wait_until_written() + cache.sync()
        self._add("store {}, synced", title, CPU, meter.seconds() / self._gigabytes)
        self._add("store {}, acknowledged", title, RATE, self._gigabytes / call_seconds)
        self._add("store {}, synced", title, RATE, self._gigabytes / seconds)
        cache.system.call("uncache", keys)

    def measure_read(self, title: str, keys: list[str]) -> None:
        cache = self._caches[title]
        cache.drop_page_cache()
        with expect_drive_reads(title, self._shape.prompt_bytes, cache.reader_pid):
            meter = _CpuMeter(cache)
            seconds, wrong_blocks = cache.system.call("transfer", "GET", keys)
            self._add("read {}", title, CPU, meter.seconds() / self._gigabytes)
        require(not wrong_blocks, f"{title} returned wrong blocks")
        self._add("read {}", title, RATE, self._gigabytes / seconds)

    def _measure_faults(self, title: str, damaged: list[str], old: list[str], new: list[str]) -> None:
        """Damage two values, and read one before a kill and the other after the restart."""
        cache = self._caches[title]
        cache.flip(damaged)
        [before] = cache.system.call("audit", damaged[:1])
        cache.system.call("transfer", "PUT", new)
        cache.kill()
        cache.drop_page_cache()
        cache.start()
        time.sleep(_SETTLE_SECONDS)
        for case, keys in (("stored seconds before", old), ("acknowledged just before", new)):
            outcomes = cache.system.call("audit", keys)
            require(WRONG not in outcomes, f"{title} returned wrong values after a kill")
            self._result.add(case, title, SURVIVED, 100 * outcomes.count(INTACT) / len(keys))
        [after] = cache.system.call("audit", damaged[1:])
        for case, outcome in (("while running", before), ("after a restart", after)):
            require(outcome != INTACT, f"{title} did not read the damaged value from the drive")
            self._result.add(case, title, WRONG_VALUES, outcome == WRONG)
        cache.stop()

    def _add(self, case: str, title: str, unit: str, value: float) -> None:
        """Add a sample, and keep the columns in one order although the systems run in a random one."""
        case = case.format(format_size(self._shape.size))
        self._result.samples.setdefault(unit, {}).setdefault(case, {name: [] for name in self._caches})
        self._result.add(case, title, unit, value)


class _CpuMeter:
    """Counts the CPU time of a cache's processes, and of the kernel's threads, which write the page cache."""

    def __init__(self, cache: DiskCache) -> None:
        self._pids = [process.pid for process in cache.processes()]
        self._before = self._read()

    def seconds(self) -> float:
        return sum(used - self._before.get(pid, 0.0) for pid, used in self._read().items())

    def _read(self) -> dict[int, float]:
        used = {}
        for pid in (*self._pids, *_kernel_threads()):
            with suppress(OSError):  # An idle kernel thread can exit.
                used[pid] = cpu_seconds(pid)
        return used


def _touch_free_memory(size: int) -> None:
    """Write to free memory and release it, so that a write to the page cache can reuse it.

    A hypervisor may take free memory from a virtual machine. The first write to such memory is slow, which
    would penalize only the caches that write through the page cache.
    """
    mmap.mmap(-1, size, mmap.MAP_PRIVATE | mmap.MAP_POPULATE).close()


def _kernel_threads() -> list[int]:
    """Return the PIDs of the kernel's threads. A container cannot see any."""
    with suppress(psutil.NoSuchProcess):
        parent = psutil.Process(_KTHREADD_PID)
        if parent.name() == "kthreadd":
            return [thread.pid for thread in parent.children()]
    return []
