"""Runs akv's memory tier and the peers' caches in host memory, all on one host."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass, replace

from akv.cli.local.process import wait_until
from bench.akv_server import AkvServer
from bench.results import require
from bench.rivals.systems import AKV, Launcher, System

# The card has room for the values of several samples, so it never evicts.
_CARD_SAMPLES = 6
_MIN_CARD_BYTES = 1 << 30
# The peers allocate their pools with malloc, which this setting makes use huge pages, as akv's tier does.
_HUGE_PAGES = {"GLIBC_TUNABLES": "glibc.malloc.hugetlb=1"}
_IDLE_SECONDS = 0.1


@dataclass(frozen=True)
class Sample:
    """One pass over some values. Only akv reports the last three fields, which count values."""

    gb_per_second: float
    cpu_seconds_per_gb: float
    drive_hits: int = 0
    memory_hits: int = 0
    skipped_fills: int = 0


class MemoryCache:
    """A running cache and its client process."""

    def __init__(self, system: System) -> None:
        self._system = system
        self._pids = system.pids
        self._size = 0

    def prepare(self, size: int, batch: int) -> None:
        """Set the size of the values, and their number per call."""
        self._size = size
        self._system.call("prepare", size, batch)

    def measure(self, operation: str, batches: list[list[str]]) -> Sample:
        """PUT, GET or BORROW the batches, with one call for each."""
        seconds, cpu, wrong_blocks = self._system.call("measure", operation, batches, self._pids)
        require(not wrong_blocks, f"{self._system.worker.name} returned wrong blocks")
        gigabytes = self._size * sum(map(len, batches)) / 1e9
        return Sample(gigabytes / seconds, cpu / gigabytes)

    def delete(self, batches: list[list[str]]) -> None:
        for keys in batches:
            self._system.call("delete", keys)


class Akv(MemoryCache):
    """`akv serve` with a card's file in the launcher's directory."""

    def __init__(self, launcher: Launcher, sample_bytes: int, *options: str) -> None:
        capacity = max(_MIN_CARD_BYTES, _CARD_SAMPLES * sample_bytes)
        server = AkvServer(launcher.directory / "state", "--capacity", capacity, *options)
        super().__init__(launcher.start_akv(server))
        self._pids += [server.dataplane_pid, server.card_pid]
        self._observer = launcher.stack.enter_context(server.connect())

    def measure(self, operation: str, batches: list[list[str]]) -> Sample:
        """Start and end with an idle tier, whose thread would otherwise slow down the next sample."""
        before = self._settled_counters()
        sample = super().measure(operation, batches)
        change = {name: value - before[name] for name, value in self._settled_counters().items()}
        return replace(
            sample,
            drive_hits=change["hits"] - change["memory_hits"],
            memory_hits=change["memory_hits"],
            skipped_fills=change["memory_fills_skipped"],
        )

    def _settled_counters(self) -> dict[str, int]:
        """Wait until the tier has stopped preparing pages, and return the gateway's counters."""

        def is_idle() -> bool:
            ready = self._observer.stats()["memory_tier_ready_bytes"]
            time.sleep(_IDLE_SECONDS)
            return self._observer.stats()["memory_tier_ready_bytes"] == ready

        wait_until(is_idle, "the memory tier to prepare its pages", processes=self._system.servers)
        return self._observer.stats()


def _lmcache(launcher: Launcher, sample_bytes: int) -> MemoryCache:
    return MemoryCache(launcher.start_lmcache("lmcache_memory", [2 * sample_bytes], _HUGE_PAGES))


def _mooncake(launcher: Launcher, sample_bytes: int) -> MemoryCache:
    return MemoryCache(launcher.start_mooncake(2 * sample_bytes, _HUGE_PAGES))


LMCACHE = "LMCache"
# The title and the constructor of each system.
CACHES: dict[str, tuple[str, Callable[[Launcher, int], MemoryCache]]] = {
    AKV: (AKV, Akv),
    "mooncake": ("Mooncake Store", _mooncake),
    "lmcache": (LMCACHE, _lmcache),
}
