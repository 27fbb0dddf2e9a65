"""Reads this process's cgroup limits (v1 or v2). `root` is the directory that contains /sys and /proc."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from controlplane.base.files import read_or_empty

_ROOT = Path("/")
# cgroup v1 reports unlimited memory as a number near 2**63.
_NO_MEMORY_LIMIT = 1 << 62


def cgroup_limit(root: Path, controller: str, v2_file: str, v1_file: str) -> int | None:
    """Return the lowest limit of the cgroup and its ancestors, or None if there is none.

    Args:
        root: The directory that contains /sys and /proc.
        controller: The version 1 controller, such as "memory".
        v2_file: The limit's file in version 2, such as "memory.max".
        v1_file: The limit's file in version 1. The result has the same unit as these files.
    """
    texts = [read_or_empty(directory / v2_file) for directory in _directories(root, "")]
    texts += [read_or_empty(directory / v1_file) for directory in _directories(root, controller)]
    return min((int(text) for text in texts if text.isdecimal()), default=None)


def memory_limit(root: Path = _ROOT) -> int | None:
    """Return the memory usage in bytes at which the kernel kills or throttles, or None if unlimited."""
    return min((group.limit for group in _limited_groups(root)), default=None)


@dataclass(frozen=True, slots=True)
class IdleMemory:
    """The bytes that a host or a cgroup could give to a program.

    Attributes:
        free: The memory that nothing uses.
        available: The free memory and the pages on the file LRU lists, which the kernel reclaims at the
            limit. Those lists hold the page cache and pages marked with MADV_FREE, but no shared memory.
        outside_working_set: The free memory and the inactive list. A kubelet evicts pods if this runs out.
        lazily_freed: The pages that are marked with MADV_FREE.
    """

    free: int
    available: int
    outside_working_set: int
    lazily_freed: int


def idle_memory_of_cgroups(root: Path = _ROOT) -> list[IdleMemory]:
    """Return the idle memory of this process's cgroup and of its ancestors, for those that have a limit.

    Raises:
        OSError, ValueError: A cgroup has a limit, but its usage is unreadable.
    """
    return [group.idle_memory() for group in _limited_groups(root)]


def sees_all_memory_limits(root: Path = _ROOT) -> bool:
    """Return False if a cgroup that this process cannot see may limit its memory, as in most containers."""
    mount = root / "sys/fs/cgroup"
    if limit := _read_statistics(mount / "memory").get("hierarchical_memory_limit"):
        return str(limit) == read_or_empty(mount / "memory/memory.limit_in_bytes")
    # In version 2, only the root of the whole hierarchy lacks cgroup.type.
    return (mount / "cgroup.controllers").exists() and not (mount / "cgroup.type").exists()


@dataclass(frozen=True, slots=True)
class _LimitedGroup:
    limit: int
    usage_file: Path
    statistics: Mapping[str, int]

    def idle_memory(self) -> IdleMemory:
        usage = int(self.usage_file.read_text(encoding="ascii"))
        inactive = self._statistic("inactive_file", "total_inactive_file")
        reclaimable = inactive + self._statistic("active_file", "total_active_file")
        page_cache = self._statistic("file", "total_cache") - self._statistic("shmem", "total_shmem")
        # The kernel updates memory.stat later than the usage, so `reclaimable` may exceed `usage`.
        return IdleMemory(
            free=max(self.limit - usage, 0),
            available=max(self.limit - max(usage - reclaimable, 0), 0),
            outside_working_set=max(self.limit - max(usage - inactive, 0), 0),
            lazily_freed=max(reclaimable - page_cache, 0),
        )

    def _statistic(self, v2_name: str, v1_name: str) -> int:
        """Both names include the cgroup's descendants, which `v2_name` would omit in version 1."""
        return self.statistics.get(v1_name, self.statistics.get(v2_name, 0))


def _limited_groups(root: Path) -> Iterator[_LimitedGroup]:
    hierarchies = (
        ("", ("memory.max", "memory.high"), "memory.current"),
        ("memory", ("memory.limit_in_bytes",), "memory.usage_in_bytes"),
    )
    for controller, limit_files, usage_file in hierarchies:
        for directory in _directories(root, controller):
            statistics = _read_statistics(directory)
            texts = [read_or_empty(directory / name) for name in limit_files]
            limits = [int(text) for text in texts if text.isdecimal()]
            # Only version 1 tells a container the limits of the ancestors that the container cannot see.
            limits.append(statistics.get("hierarchical_memory_limit", _NO_MEMORY_LIMIT))
            if min(limits) < _NO_MEMORY_LIMIT:
                yield _LimitedGroup(min(limits), directory / usage_file, statistics)


def _read_statistics(directory: Path) -> dict[str, int]:
    lines = read_or_empty(directory / "memory.stat").splitlines()
    return {name: int(value) for name, value in map(str.split, lines)}


def cpu_limit(root: Path = _ROOT) -> float | None:
    """Return the CPU quota in cores, or None if there is none."""
    quotas = []
    for directory in _directories(root, ""):
        quota, _, period = read_or_empty(directory / "cpu.max").partition(" ")
        quotas.append((quota, period))
    for directory in _directories(root, "cpu"):
        quotas.append(
            (read_or_empty(directory / "cpu.cfs_quota_us"), read_or_empty(directory / "cpu.cfs_period_us"))
        )
    return min((int(quota) / int(period) for quota, period in quotas if quota.isdecimal()), default=None)


def own_cgroups() -> list[Path]:
    """Return the directories of this process's version 2 cgroup and of its ancestors, innermost first."""
    return _directories(_ROOT, "")


def _directories(root: Path, controller: str) -> list[Path]:
    """Return the directories of this process's cgroup and of its ancestors.

    `controller` selects a version 1 hierarchy, or version 2 if empty. Reading only the root of the mount
    would miss the limit of a privileged container, which shares the host's cgroup namespace.
    """
    group = Path()
    for line in read_or_empty(root / "proc/self/cgroup").splitlines():
        _, controllers, path = line.split(":", 2)
        if controller in controllers.split(","):
            group = Path(path.lstrip("/"))
    return [root / "sys/fs/cgroup" / controller / directory for directory in (group, *group.parents)]
