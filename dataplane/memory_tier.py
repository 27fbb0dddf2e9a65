"""Decides whether the memory tier is on, and makes its size follow the idle memory.

The `root` argument of the functions is the directory that contains sys and proc.
"""

from __future__ import annotations

import asyncio
import mmap
import os
import re
import threading
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from controlplane.base.cgroups import IdleMemory, idle_memory_of_cgroups, sees_all_memory_limits
from controlplane.base.logging import get_logger
from controlplane.gateway.config.schema import MAX_MEMORY_TIER_SIZE
from controlplane.gateway.throughput import MEMORY_TIER_SHARE

log = get_logger("dataplane")

POLL_SECONDS = 1.0
# The kernel marks pages as lazily freed in batches of up to 63, so a smaller probe could show no effect.
_PROBE_BYTES = 256 * mmap.PAGESIZE
_MADV_FREE = 8  # The module mmap of conda's Python lacks this constant.
_STRICT_OVERCOMMIT = "2"
_FIX = "to use it anyway, set a size with --memory-tier or memory_tier_size"
_ROOT = Path("/")
_MIB = 1 << 20
# Empty pages of an automatic tier displace the values of other tiers, so they are only this part of its size.
_RESERVE_SHARE = 1 / 8
_MIN_RESERVE_BYTES = 64 * _MIB


@dataclass(frozen=True, slots=True)
class TierUse:
    """The bytes of a tier's values, of all its pages, and of the values that the kernel has ever taken."""

    values: int = 0
    held: int = 0
    reclaimed: int = 0

    @classmethod
    def of(cls, counters: Mapping[str, int]) -> TierUse:
        values = counters["memory_tier_bytes"]
        return cls(values, values + counters["memory_tier_ready_bytes"], counters["memory_bytes_reclaimed"])


class ReclaimLimit:
    """Stops a tier's growth while its new pages only make the kernel take its old ones.

    That happens at a limit that this process cannot see, such as that of a parent cgroup in version 2, and
    when the kernel prefers the page cache. The room may grow, so the tier tries again, with a small step that
    doubles for as long as it loses nothing.

    Attributes:
        level: The bytes that the tier could keep when it last lost pages in this way, or None.
    """

    def __init__(self) -> None:
        self.level: int | None = None
        self._step = 0
        self._last = TierUse()

    def apply(self, size: int, use: TierUse, *, has_free_memory: bool) -> int:
        """Return the size until the next poll, given the `size` that the visible limits allow.

        With `has_free_memory`, no loss counts, because some hosts take idle pages at any time.
        """
        lost = use.reclaimed - self._last.reclaimed
        faulted = use.held - self._last.held + lost
        self._last = use
        size_seems_to_fit = use.held + lost < size
        undoes_growth = 0 < faulted < 4 * lost
        if size_seems_to_fit and undoes_growth and not has_free_memory:
            # The tier has not yet found the pages that its latest faults displaced, and still counts them.
            self.level = max(use.held - faulted, use.held // 2)
            self._step = 0
        elif self.level is not None:
            self._step = min(max(2 * self._step, self.level // 256, 2 * _MIB), MAX_MEMORY_TIER_SIZE)
        return size if self.level is None else min(size, self.level + self._step)


class MemoryTierSize:
    """The capacity of the memory tier, for a value of the setting `memory_tier_size`.

    Attributes:
        off_reason: The reason why the tier is off, with the fix, or None if the tier is on.
        bytes: The capacity as of the latest successful measurement.
        max_reserve: The most of the capacity that may be ready pages.
    """

    def __init__(
        self,
        setting: int | Literal["auto"],
        root: Path = _ROOT,
        environment: Mapping[str, str] = os.environ,
    ) -> None:
        self._setting = setting
        self._root = root
        self._is_reclaimable = lazy_free_works(root)
        self._sees_all_limits = sees_all_memory_limits(root)
        self._reclaim_limit = ReclaimLimit()
        self._is_failing = False
        self.off_reason: str | None = None
        self.bytes = 0
        self.max_reserve = 0
        if setting == 0:
            self.off_reason = "--memory-tier or memory_tier_size turns it off"
        elif setting == "auto" and (hazard := self._hazard(environment)):
            self.off_reason = f"{hazard}; {_FIX}"
        elif self._is_reclaimable:
            self.measure(TierUse())
        elif setting != "auto":
            # Pages that the kernel cannot take do not count as available, so the tier would limit itself.
            self.bytes = setting
            self.max_reserve = setting

    def measure(self, use: TierUse) -> None:
        """Update the size, for a tier in this state. A failure is logged, and the size then stays."""
        try:
            idle = idle_memory(self._root)
        except (OSError, ValueError) as error:
            if not self._is_failing:
                log.warning(
                    "Cannot measure the idle memory; the memory tier keeps its size", error=str(error)
                )
            self._is_failing = True
            return
        self._is_failing = False
        # Some kernels count the tier as active in spite of its advice. Even then, a quarter of what a kubelet
        # would see as available without the tier stays available.
        size = int(min(each.outside_working_set + use.held for each in idle) * MEMORY_TIER_SHARE)
        if self._setting == "auto":
            size = min(size, *(_share_of(each, use) for each in idle))
            has_free_memory = self._sees_all_limits and all(each.free > each.available // 8 for each in idle)
            self.bytes = self._reclaim_limit.apply(size, use, has_free_memory=has_free_memory)
            self.max_reserve = self._automatic_reserve(use)
        else:
            self.bytes = min(size, self._setting, *(each.available for each in idle))
            self.max_reserve = self.bytes

    async def follow(
        self, counters: Callable[[], Mapping[str, int]], set_size: Callable[[int, int], None]
    ) -> None:
        """Call `set_size` with `bytes` and `max_reserve` every `POLL_SECONDS`, until cancelled."""
        stopped = threading.Event()

        def poll() -> None:
            while not stopped.wait(POLL_SECONDS):
                self.measure(TierUse.of(counters()))

        if self.off_reason is None and self._is_reclaimable:
            # A read of a cgroup's statistics can block. A daemon thread delays neither the loop nor the exit.
            threading.Thread(target=poll, name="idle-memory", daemon=True).start()
        try:
            while True:
                set_size(self.bytes, self.max_reserve)
                await asyncio.sleep(POLL_SECONDS)
        finally:
            stopped.set()

    def _automatic_reserve(self, use: TierUse) -> int:
        reserve = int(self.bytes * _RESERVE_SHARE)
        if self._reclaim_limit.level is None:
            return reserve
        # Only values may try a higher limit, or else an idle tier would trade its values for empty pages.
        known_size = max(self._reclaim_limit.level, use.values)
        return min(reserve, max(int(known_size * _RESERVE_SHARE), _MIN_RESERVE_BYTES))

    def _hazard(self, environment: Mapping[str, str]) -> str | None:
        """Return the reason why the tier's memory could harm an engine here, or None."""
        if not self._is_reclaimable:
            return "this kernel or sandbox cannot take the memory back (MADV_FREE has no effect)"
        if environment.get("SLURM_JOB_ID"):
            return "Slurm may count the memory against the job's limit, and kill the job"
        if _overcommit_mode(self._root) == _STRICT_OVERCOMMIT:
            return "with vm.overcommit_memory=2, the memory could make an engine's allocations fail"
        return None


def _share_of(idle: IdleMemory, use: TierUse) -> int:
    """Return a tier's share of the available memory that other tiers do not hold.

    Busy tiers thus converge to equal sizes that fit together, and an idle one leaves its part to the others.
    Network switches divide their buffers by this rule, which is known as dynamic thresholds.
    """
    of_others = max(idle.lazily_freed - use.held, 0)
    return int(max(idle.available - of_others, 0) * MEMORY_TIER_SHARE)


def idle_memory(root: Path = _ROOT) -> list[IdleMemory]:
    """Return the idle memory of the host, and of each of this process's cgroups that has a limit.

    The amounts include the tier's own pages, and so do not fall as the tier fills.

    Raises:
        OSError, ValueError: A statistic is unreadable.
    """
    names = "MemAvailable", "MemFree", "Active(file)", "Inactive(file)", "Cached", "Buffers", "Shmem"
    available, free, active, inactive, cached, buffers, shared = _read_sizes(root / "proc/meminfo", *names)
    page_cache = cached + buffers - shared
    of_host = IdleMemory(free, available, free + inactive, max(active + inactive - page_cache, 0))
    return [of_host, *idle_memory_of_cgroups(root)]


def lazy_free_works(root: Path = _ROOT) -> bool:
    """Return True if MADV_FREE makes pages reclaimable. A sandbox may refuse the call, or ignore it."""
    statistics = root / "proc/self/smaps_rollup"
    with suppress(OSError, ValueError), mmap.mmap(-1, _PROBE_BYTES, flags=mmap.MAP_PRIVATE) as probe:
        probe.write(b"\1" * _PROBE_BYTES)
        probe.madvise(_MADV_FREE)
        return _read_sizes(statistics, "LazyFree") != [0]
    return False


def _overcommit_mode(root: Path) -> str | None:
    with suppress(OSError):
        return (root / "proc/sys/vm/overcommit_memory").read_text(encoding="ascii").strip()
    return None


def _read_sizes(file: Path, *names: str) -> list[int]:
    """Return the bytes in lines such as `MemAvailable:  1024 kB`."""
    sizes = dict(re.findall(r"^(\S+): +(\d+) kB$", file.read_text(encoding="ascii"), re.MULTILINE))
    if missing := set(names) - set(sizes):
        raise ValueError(f"{file} lacks {min(missing)}")
    return [int(sizes[name]) * 1024 for name in names]
