"""Reads this process's cgroup limits (v1 or v2). `root` is the directory that contains /sys and /proc."""

from __future__ import annotations

from collections.abc import Sequence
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
    limits = [
        cgroup_limit(root, "memory", name, "memory.limit_in_bytes") for name in ("memory.max", "memory.high")
    ]
    return min((limit for limit in limits if limit is not None and limit < _NO_MEMORY_LIMIT), default=None)


def available_memory(root: Path = _ROOT) -> int | None:
    """Return the least memory in bytes that the cgroup or an ancestor has left, or None without a limit.

    Pages on the file LRU lists count as available, because the kernel reclaims them at the limit. Those lists
    hold the page cache and pages marked with MADV_FREE, but no shared memory.

    Raises:
        OSError, ValueError: A cgroup has a limit, but its usage is unreadable.
    """
    amounts = [
        _available_in(directory, ("memory.max", "memory.high"), "memory.current", "")
        for directory in _directories(root, "")
    ]
    amounts += [
        _available_in(directory, ("memory.limit_in_bytes",), "memory.usage_in_bytes", "total_")
        for directory in _directories(root, "memory")
    ]
    return min((amount for amount in amounts if amount is not None), default=None)


def _available_in(directory: Path, limit_files: Sequence[str], usage_file: str, prefix: str) -> int | None:
    """`prefix` starts the names of those statistics in memory.stat that include the cgroup's descendants."""
    texts = [read_or_empty(directory / name) for name in limit_files]
    limit = min((int(text) for text in texts if text.isdecimal()), default=_NO_MEMORY_LIMIT)
    if limit >= _NO_MEMORY_LIMIT:
        return None
    usage = int((directory / usage_file).read_text(encoding="ascii"))
    statistics = dict(line.split() for line in read_or_empty(directory / "memory.stat").splitlines())
    reclaimable = sum(int(statistics.get(prefix + name, 0)) for name in ("inactive_file", "active_file"))
    # The kernel updates memory.stat later than the usage, so `reclaimable` may exceed `usage`.
    return max(limit - max(usage - reclaimable, 0), 0)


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
