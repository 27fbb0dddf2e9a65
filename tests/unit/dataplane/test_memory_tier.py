"""The size of the memory tier, on trees of files that stand for /proc and /sys."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path

import pytest

from controlplane.base.cgroups import IdleMemory, memory_limit
from controlplane.base.tasks import until_first
from dataplane import memory_tier
from dataplane.memory_tier import MemoryTierSize, TierUse, idle_memory, lazy_free_works
from tests.support.memory_cgroup import memory_cgroup
from tests.support.procs import python_environment

MIB = 1 << 20
GIB = 1 << 30
V1_UNLIMITED = 9223372036854771712
# Prints the idle memory at first, with 64 MiB of lazily freed pages, and with as much shared memory too.
FILLER = """
import mmap
from dataclasses import astuple
from dataplane.memory_tier import idle_memory
def fill(flags):
    memory = mmap.mmap(-1, 64 << 20, flags=flags)
    memory[::mmap.PAGESIZE] = b"x" * (len(memory) // mmap.PAGESIZE)
    return memory
print(*astuple(idle_memory()[1]))
tier = fill(mmap.MAP_PRIVATE)
tier.madvise(8)
print(*astuple(idle_memory()[1]))
shared = fill(mmap.MAP_SHARED)
print(*astuple(idle_memory()[1]))
"""


def write(root: Path, files: dict[str, object]) -> None:
    for name, value in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(f"{value}\n")


def meminfo(available: int, *, tiers: int = 0, active: int = 0) -> str:
    """Describe a host whose available memory is free, except for the tiers' pages, some of them active."""
    sizes = {
        "MemAvailable": available,
        "MemFree": available - tiers,
        "Buffers": 0,
        "Cached": 5 * GIB,
        "Shmem": 5 * GIB,
        "Active(file)": active,
        "Inactive(file)": tiers - active,
    }
    return "\n".join(f"{name}:   {size >> 10} kB" for name, size in sizes.items())


def v1_cgroup(own: int, of_ancestors: int, page_cache: int = 0) -> dict[str, object]:
    """Return the files of a container's cgroup in version 1, with these limits."""
    statistics = f"total_cache {page_cache}\ntotal_inactive_file {page_cache}"
    return {
        "memory/memory.limit_in_bytes": own,
        "memory/memory.usage_in_bytes": page_cache,
        "memory/memory.stat": f"{statistics}\nhierarchical_memory_limit {of_ancestors}",
    }


@pytest.fixture
def root(tmp_path: Path) -> Path:
    """Return the files of a host with 100 GiB available, on which MADV_FREE works."""
    files: dict[str, object] = {
        "proc/meminfo": meminfo(100 * GIB),
        "proc/self/smaps_rollup": "Rss:  2048 kB\nLazyFree:     992 kB",
        "proc/self/cgroup": "4:memory:/pod/gateway\n0::/pod/gateway",
        "proc/sys/vm/overcommit_memory": 0,
    }
    write(tmp_path, files)
    return tmp_path


@pytest.mark.parametrize(
    ("setting", "expected"), [("auto", 75 * GIB), (90 * GIB, 90 * GIB), (500 * GIB, 100 * GIB)]
)
def test_size_is_bounded_by_the_available_memory(root: Path, setting: int, expected: int) -> None:
    tier = MemoryTierSize(setting, root, {})
    write(root, {"proc/meminfo": meminfo(100 * GIB, tiers=50 * GIB)})
    tier.measure(TierUse(held=50 * GIB))
    assert (tier.bytes, tier.off_reason) == (expected, None)


def settle(root: Path, wanted: list[int]) -> list[int]:
    """Return the bytes of values that automatic tiers end with, on a host with 2,000 GiB available."""
    tiers = [MemoryTierSize("auto", root, {}) for _ in wanted]
    held = [0] * len(tiers)
    for _ in range(100):
        for index, tier in enumerate(tiers):
            write(root, {"proc/meminfo": meminfo(2000 * GIB, tiers=sum(held))})
            tier.measure(TierUse(held=held[index]))
            held[index] = min(tier.bytes, wanted[index] + tier.max_reserve)
            assert sum(held) < 2000 * GIB
    return list(map(min, held, wanted))


@pytest.mark.parametrize("gibibytes", [[750, 750], [1200, 200], [200] * 8, [1000, *[50] * 7]])
def test_tiers_keep_all_values_that_fit_together(root: Path, gibibytes: list[int]) -> None:
    wanted = [each * GIB for each in gibibytes]
    assert settle(root, wanted) == wanted


def test_busy_tiers_get_equal_sizes(root: Path) -> None:
    assert settle(root, [2000 * GIB] * 8) == pytest.approx([240 * GIB] * 8, rel=0.01)


@pytest.mark.parametrize("setting", ["auto", 100 * GIB])
def test_tier_that_counts_as_active_leaves_the_kubelet_a_quarter(root: Path, setting: int) -> None:
    # The active list has the whole tier, and 20 GiB of other files.
    write(root, {"proc/meminfo": meminfo(100 * GIB, tiers=90 * GIB, active=90 * GIB)})
    (file := root / "proc/meminfo").write_text(f"{file.read_text()}Buffers: {20 * GIB >> 10} kB\n")
    tier = MemoryTierSize(setting, root, {})
    tier.measure(TierUse(held=70 * GIB))
    assert tier.bytes == 60 * GIB


def test_tier_stops_growing_at_a_limit_that_it_cannot_see_and_follows_when_it_rises(root: Path) -> None:
    tier = MemoryTierSize("auto", root, {})
    resident = 0
    unnoticed = 0
    reclaimed = 0

    def store_for_a_second(limit: int) -> int:
        nonlocal resident, unnoticed, reclaimed
        reclaimed += unnoticed
        held = min(resident + GIB, tier.bytes)
        resident = min(held, limit)
        unnoticed = held - resident
        tier.measure(TierUse(held, held, reclaimed))
        return resident

    for _ in range(20):
        store_for_a_second(10 * GIB)
    before = reclaimed
    assert min(store_for_a_second(10 * GIB) for _ in range(100)) > 9.5 * GIB
    assert reclaimed - before < 5 * GIB
    for _ in range(30):
        tier.measure(TierUse(resident, resident, reclaimed))
    assert tier.bytes == 75 * GIB
    assert tier.max_reserve < 2 * GIB


@pytest.mark.parametrize(
    ("files", "is_limited"),
    [
        ({}, True),
        ({"cgroup.controllers": "memory"}, False),
        ({"cgroup.controllers": "memory", "cgroup.type": "domain"}, True),
        (v1_cgroup(own=V1_UNLIMITED, of_ancestors=V1_UNLIMITED), False),
        (v1_cgroup(own=90 * GIB, of_ancestors=90 * GIB), False),
        (v1_cgroup(own=V1_UNLIMITED, of_ancestors=90 * GIB), True),
        (v1_cgroup(own=90 * GIB, of_ancestors=90 * GIB, page_cache=89 * GIB), True),
    ],
)
def test_loss_limits_the_tier_unless_memory_is_known_to_be_free(
    root: Path, files: dict[str, object], is_limited: bool
) -> None:
    write(root / "sys/fs/cgroup", files)
    tier = MemoryTierSize("auto", root, {})
    tier.measure(TierUse(8 * GIB, 8 * GIB))
    tier.measure(TierUse(8 * GIB, 8 * GIB, reclaimed=GIB))
    assert (tier.bytes <= 8 * GIB) == is_limited


def test_loss_of_idle_pages_does_not_limit_the_tier(root: Path) -> None:
    tier = MemoryTierSize("auto", root, {})
    tier.measure(TierUse(8 * GIB, 8 * GIB))
    tier.measure(TierUse(GIB, GIB, reclaimed=7 * GIB))
    assert tier.bytes == 75 * GIB


def test_zero_turns_the_tier_off(root: Path) -> None:
    tier = MemoryTierSize(0, root, {})
    assert tier.bytes == 0
    assert tier.off_reason


@pytest.mark.parametrize(
    ("files", "environment", "cause", "explicit_size"),
    [
        ({"proc/self/smaps_rollup": "LazyFree:  0 kB"}, {}, "MADV_FREE", 500 * GIB),
        ({"proc/self/smaps_rollup": "Rss:  2048 kB"}, {}, "MADV_FREE", 500 * GIB),
        ({}, {"SLURM_JOB_ID": "7"}, "Slurm", 75 * GIB),
        ({"proc/sys/vm/overcommit_memory": 2}, {}, "overcommit", 75 * GIB),
    ],
)
def test_only_a_size_turns_the_tier_on_where_it_could_harm_an_engine(
    root: Path, files: dict[str, object], environment: dict[str, str], cause: str, explicit_size: int
) -> None:
    write(root, files)
    automatic = MemoryTierSize("auto", root, environment)
    assert automatic.bytes == 0
    assert cause in str(automatic.off_reason)
    assert "--memory-tier" in str(automatic.off_reason)
    explicit = MemoryTierSize(500 * GIB, root, environment)
    assert (explicit.bytes, explicit.off_reason) == (explicit_size, None)


def test_probe_notices_a_refused_call(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert lazy_free_works()
    monkeypatch.setattr(memory_tier, "_MADV_FREE", 9999)  # The call fails with EINVAL, as under gVisor.
    assert not lazy_free_works(root)


@pytest.mark.parametrize(
    ("own", "parent", "expected"),
    [
        ({"memory.max": "max"}, {"memory.max": "max"}, 100),
        ({"memory.max": 500 * GIB}, {}, 100),
        ({"memory.max": 20 * GIB, "memory.high": "max"}, {}, 15),
        ({"memory.max": 20 * GIB, "memory.high": 10 * GIB}, {}, 5),
        ({"memory.max": 20 * GIB}, {"memory.max": 40 * GIB}, 13),
        ({"memory.high": 2 * GIB}, {}, 0),
    ],
)
def test_tightest_cgroup_of_version_2_counts(
    root: Path, own: dict[str, object], parent: dict[str, object], expected: int
) -> None:
    statistics = f"file {7 * GIB}\nshmem {4 * GIB}\ninactive_file {2 * GIB}\nactive_file {GIB}"
    write(root / "sys/fs/cgroup/pod/gateway", own | {"memory.current": 8 * GIB, "memory.stat": statistics})
    write(root / "sys/fs/cgroup/pod", parent | {"memory.current": 30 * GIB, "memory.stat": statistics})
    assert min(each.available for each in idle_memory(root)) == expected * GIB


def test_cgroup_of_version_1_counts_the_pages_of_its_descendants(root: Path) -> None:
    files: dict[str, object] = {
        "gateway/memory.limit_in_bytes": V1_UNLIMITED,
        "memory.limit_in_bytes": 20 * GIB,
        "memory.usage_in_bytes": 8 * GIB,
        "memory.stat": f"inactive_file 0\ntotal_inactive_file {2 * GIB}\ntotal_active_file {GIB}\n"
        f"total_cache {5 * GIB}\ntotal_shmem {4 * GIB}",
    }
    write(root / "sys/fs/cgroup/memory/pod", files)
    assert idle_memory(root)[1:] == [IdleMemory(12 * GIB, 15 * GIB, 14 * GIB, 2 * GIB)]


def test_cgroup_of_version_1_knows_the_limit_of_a_hidden_ancestor(root: Path) -> None:
    write(root / "sys/fs/cgroup", v1_cgroup(own=V1_UNLIMITED, of_ancestors=20 * GIB))
    assert MemoryTierSize("auto", root, {}).bytes == 15 * GIB
    assert memory_limit(root) == 20 * GIB


def test_real_cgroup_counts_lazily_freed_pages_as_available_but_not_shared_memory() -> None:
    with memory_cgroup(512 * MIB) as launcher:
        output = subprocess.check_output([*launcher, sys.executable, "-c", FILLER], env=python_environment())
    at_first, with_tier, with_shared = (IdleMemory(*map(int, line.split())) for line in output.splitlines())
    assert 400 * MIB < at_first.available < 512 * MIB
    assert with_tier.available == pytest.approx(at_first.available, abs=16 * MIB)
    assert with_shared.available == pytest.approx(at_first.available - 64 * MIB, abs=16 * MIB)
    assert with_shared.lazily_freed == pytest.approx(64 * MIB, abs=16 * MIB)


@pytest.mark.parametrize("text", [None, "MemTotal: 1 kB"])
def test_failed_measurement_keeps_the_size(root: Path, text: str | None) -> None:
    tier = MemoryTierSize("auto", root, {})
    (root / "proc/meminfo").unlink()
    if text:
        write(root, {"proc/meminfo": text})
    tier.measure(TierUse())
    assert tier.bytes == 75 * GIB
    assert MemoryTierSize("auto", root, {}).bytes == 0


async def follow_until(tier: MemoryTierSize, condition: Callable[[list[int]], bool]) -> None:
    """Follow the tier until `condition` holds for the sizes that were set."""
    sizes: list[int] = []
    reached = asyncio.Event()

    def set_size(size: int, _max_reserve: int) -> None:
        sizes.append(size)
        if condition(sizes):
            reached.set()

    async with asyncio.timeout(60):
        await until_first(tier.follow(lambda: defaultdict(int), set_size), reached.wait())


async def test_size_follows_the_available_memory(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(memory_tier, "POLL_SECONDS", 0.001)
    tier = MemoryTierSize("auto", root, {})
    write(root, {"proc/meminfo": meminfo(4 * GIB)})
    await follow_until(tier, lambda sizes: sizes[-1] == 3 * GIB)
    write(root, {"proc/meminfo": meminfo(8 * GIB)})
    await follow_until(tier, lambda sizes: sizes[-1] == 6 * GIB)


async def test_size_is_still_set_while_a_measurement_stalls(
    root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(memory_tier, "POLL_SECONDS", 0.001)
    tier = MemoryTierSize("auto", root, {})
    file = root / "proc/meminfo"
    file.unlink()
    os.mkfifo(file)
    with file.open("r+b", buffering=0) as writer:  # A read blocks until the writer is closed.
        await follow_until(tier, lambda sizes: sizes == [75 * GIB] * 20)
        writer.write(meminfo(GIB).encode())
