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
from pathlib import Path
from typing import Literal

from controlplane.base.cgroups import available_memory
from controlplane.base.logging import get_logger
from controlplane.gateway.throughput import MEMORY_TIER_SHARE

log = get_logger("dataplane")

POLL_SECONDS = 1.0
# The kernel marks pages as lazily freed in batches of up to 63, so a smaller probe could show no effect.
_PROBE_BYTES = 256 * mmap.PAGESIZE
_MADV_FREE = 8  # The module mmap of conda's Python lacks this constant.
_STRICT_OVERCOMMIT = "2"
_FIX = "to use it anyway, set a size with --memory-tier or memory_tier_size"
_ROOT = Path("/")


class MemoryTierSize:
    """The capacity of the memory tier, for a value of the setting `memory_tier_size`.

    Attributes:
        off_reason: The reason why the tier is off, with the fix, or None if the tier is on.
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
        self._available = 0
        self._is_failing = False
        self.off_reason: str | None = None
        if setting == 0:
            self.off_reason = "--memory-tier or memory_tier_size turns it off"
        elif setting == "auto" and (hazard := self._hazard(environment)):
            self.off_reason = f"{hazard}; {_FIX}"
        elif self._is_reclaimable:
            self.measure()

    @property
    def bytes(self) -> int:
        """The capacity as of the latest successful measurement."""
        if self.off_reason is not None:
            return 0
        if self._setting == "auto":
            return int(self._available * MEMORY_TIER_SHARE)
        # Pages that the kernel cannot take do not count as available, so the tier would limit itself.
        return min(self._setting, self._available) if self._is_reclaimable else self._setting

    def measure(self) -> None:
        """Read the available memory. A failure is logged, and the previous amount stays in effect."""
        try:
            self._available = idle_memory(self._root)
        except (OSError, ValueError) as error:
            if not self._is_failing:
                log.warning(
                    "Cannot measure the idle memory; the memory tier keeps its size", error=str(error)
                )
            self._is_failing = True
        else:
            self._is_failing = False

    async def follow(self, set_size: Callable[[int], None]) -> None:
        """Call `set_size` with the capacity every `POLL_SECONDS`, until cancelled."""
        stopped = threading.Event()
        if self.off_reason is None and self._is_reclaimable:
            # A read of a cgroup's statistics can block. A daemon thread delays neither the loop nor the exit.
            threading.Thread(target=self._poll, args=(stopped,), name="idle-memory", daemon=True).start()
        try:
            while True:
                set_size(self.bytes)
                await asyncio.sleep(POLL_SECONDS)
        finally:
            stopped.set()

    def _poll(self, stopped: threading.Event) -> None:
        while not stopped.wait(POLL_SECONDS):
            self.measure()

    def _hazard(self, environment: Mapping[str, str]) -> str | None:
        """Return the reason why the tier's memory could harm an engine here, or None."""
        if not self._is_reclaimable:
            return "this kernel or sandbox cannot take the memory back (MADV_FREE has no effect)"
        if environment.get("SLURM_JOB_ID"):
            return "Slurm may count the memory against the job's limit, and kill the job"
        if _overcommit_mode(self._root) == _STRICT_OVERCOMMIT:
            return "with vm.overcommit_memory=2, the memory could make an engine's allocations fail"
        return None


def idle_memory(root: Path = _ROOT) -> int:
    """Return the bytes that both the host and this process's cgroups have available.

    The result includes the tier's own pages, and so does not fall as the tier fills.

    Raises:
        OSError, ValueError: A statistic is unreadable.
    """
    of_host = _read_size(root / "proc/meminfo", "MemAvailable")
    of_cgroups = available_memory(root)
    return of_host if of_cgroups is None else min(of_host, of_cgroups)


def lazy_free_works(root: Path = _ROOT) -> bool:
    """Return True if MADV_FREE makes pages reclaimable. A sandbox may refuse the call, or ignore it."""
    statistics = root / "proc/self/smaps_rollup"
    with suppress(OSError, ValueError), mmap.mmap(-1, _PROBE_BYTES, flags=mmap.MAP_PRIVATE) as probe:
        probe.write(b"\1" * _PROBE_BYTES)
        probe.madvise(_MADV_FREE)
        return _read_size(statistics, "LazyFree") > 0
    return False


def _overcommit_mode(root: Path) -> str | None:
    with suppress(OSError):
        return (root / "proc/sys/vm/overcommit_memory").read_text(encoding="ascii").strip()
    return None


def _read_size(file: Path, name: str) -> int:
    """Return the bytes in a line such as `MemAvailable:  1024 kB`."""
    match = re.search(rf"^{name}: +(\d+) kB$", file.read_text(encoding="ascii"), re.MULTILINE)
    if match is None:
        raise ValueError(f"{file} lacks {name}")
    return int(match[1]) * 1024
