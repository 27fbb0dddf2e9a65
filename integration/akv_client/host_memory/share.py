"""Works out which part of the host's memory belongs to one engine.

Engines do not know of each other, so each takes the part of the memory that it has of the GPUs.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

# Where the host's GPUs cannot be counted. Few servers have more.
_ASSUMED_GPUS = 8
# PCI base classes: display controllers, and processing accelerators such as AMD's Instinct.
_GPU_CLASSES = ("0x03", "0x12")
_GPU_NODES = ("dev/nvidia[0-9]*", "dev/dri/renderD*")
# By controller (none in cgroup v2): its limit, and its statistics of memory that cannot be reclaimed.
_CGROUPS = {
    "": ("memory.max", ("anon", "shmem")),
    "memory": ("memory.limit_in_bytes", ("total_rss", "total_shmem")),
}
_ROOT = Path("/")
_GIB = 1 << 30


@dataclass(frozen=True)
class MemoryLimit:
    """The memory of the host or of a cgroup.

    Attributes:
        name: Describes it in the log.
        total: Its size in bytes.
        free: The unused bytes. The page cache counts as free.
        is_own: It is that of this process's container or innermost cgroup, not one of their parents.
    """

    name: str
    total: int
    free: int
    is_own: bool = False


@dataclass(frozen=True)
class Share:
    """An engine's part of a memory limit.

    Attributes:
        gpus: The GPUs that the engine uses, which may be a fraction.
        all_gpus: The GPUs of all engines that may run under the limit.
        is_assumed: `all_gpus` is a guess.
    """

    limit: MemoryLimit
    gpus: float
    all_gpus: int
    is_assumed: bool = False

    @property
    def size(self) -> int:
        """The share in bytes."""
        return int(self.limit.total * min(1, self.gpus / self.all_gpus))

    def __str__(self) -> str:
        assumed = "an assumed " if self.is_assumed else ""
        return (
            f"{self.size / _GIB:.1f} GiB, for {self.gpus:.2g} of {assumed}{self.all_gpus} devices "
            f"and {self.limit.name} of {self.limit.total / _GIB:.1f} GiB"
        )


def memory_limits(root: Path = _ROOT) -> list[MemoryLimit]:
    """Read the host's memory, and then each lower limit of this process's cgroups."""
    kibibytes = _read_table(root / "proc/meminfo")
    host = MemoryLimit("the host's memory", kibibytes["MemTotal"] << 10, kibibytes["MemAvailable"] << 10)
    return [host, *(limit for limit in _cgroup_limits(root) if limit.total <= host.total)]


def engine_share(gpus: float, known_gpus: int, root: Path = _ROOT) -> Share:
    """Return the smallest of an engine's shares of the memory limits. Free memory does not affect it.

    Args:
        gpus: The GPUs that the engine uses on this host, which may be a fraction. A CPU worker counts as one.
        known_gpus: The GPUs that the engine knows this host to have, or 0 if it runs on CPUs.
        root: The root of /proc, /sys and /dev.
    """
    limits = memory_limits(root)
    if not known_gpus:  # Nothing tells what else runs on a laptop or in a developer's container.
        return Share(min(limits, key=lambda limit: limit.total), gpus, _ASSUMED_GPUS, is_assumed=True)
    counted = _count_host_gpus(root)
    host_gpus = max(counted or _ASSUMED_GPUS, known_gpus)
    # A GPU that can be partitioned may have a device node for each partition.
    nodes = _count_accessible_gpus(root)
    own_gpus = max(known_gpus, min(nodes, counted or nodes))
    own = [Share(limit, gpus, own_gpus) for limit in limits if limit.is_own]
    common = [Share(limit, gpus, host_gpus, is_assumed=not counted) for limit in limits if not limit.is_own]
    # A limit of its own beats a guess. But the limits of a host's containers can add up to more than it has.
    candidates = own if own and not counted else own + common
    return min(candidates, key=lambda share: share.size)


def _read_table(path: Path) -> dict[str, int]:
    rows = map(str.split, path.read_text().splitlines())
    return {row[0].rstrip(":"): int(row[1]) for row in rows}


def _cgroup_limits(root: Path) -> Iterator[MemoryLimit]:
    for line in (root / "proc/self/cgroup").read_text().splitlines():
        _, controller, path = line.split(":", 2)
        if controller not in _CGROUPS:
            continue
        limit_file, used = _CGROUPS[controller]
        innermost = Path(path.lstrip("/"))
        for group in (innermost, *innermost.parents):
            directory = root / "sys/fs/cgroup" / controller / group
            try:
                total = int((directory / limit_file).read_text())
                stats = _read_table(directory / "memory.stat")
            except (OSError, ValueError):  # Not mounted, or the limit is "max".
                continue
            free = max(0, total - sum(stats.get(name, 0) for name in used))
            is_container = group == Path()  # The host's root has no limit.
            name = "the container's limit" if is_container else f"cgroup {group.name}'s limit"
            yield MemoryLimit(name, total, free, is_own=is_container or group == innermost)


def _count_host_gpus(root: Path) -> int:
    """Count on the PCI bus, of which a container sees all. Return 0 if a sandbox hides it."""
    by_vendor: Counter[str] = Counter()
    for device in root.glob("sys/bus/pci/devices/*"):
        with suppress(OSError):
            if (device / "class").read_text().startswith(_GPU_CLASSES):
                by_vendor[(device / "vendor").read_text()] += 1
    return max(by_vendor.values(), default=0)  # Leaves out a BMC's or a CPU's graphics.


def _count_accessible_gpus(root: Path) -> int:
    """Count those that other processes of this container could use, whatever CUDA_VISIBLE_DEVICES says."""
    return max(sum(os.access(node, os.R_OK) for node in root.glob(pattern)) for pattern in _GPU_NODES)
