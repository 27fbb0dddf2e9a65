"""Throughput estimates for a host's cores, links and drives, and the gateway's default worker count.

Rates are in bytes per second. `root` is where /sys and /proc are found.
"""

from __future__ import annotations

import functools
import math
import os
from pathlib import Path

from controlplane.base.cgroups import cpu_limit
from controlplane.base.nvme import MAX_CARD_LIMIT, QUEUE_MEMORY_BYTES

_ROOT = Path("/")

# Measured over TCP (docs/performance.md).
CPU_SECONDS_PER_GB = 0.45
WORKER_RATE = 1e9 / CPU_SECONDS_PER_GB
# Measured for values that the gateway reads from its own host's drives. Smaller values go through the card.
LOCAL_CPU_SECONDS_PER_GB = 0.2
LOCAL_WORKER_RATE = 1e9 / LOCAL_CPU_SECONDS_PER_GB
MIN_LOCAL_READ_BYTES = 256 << 10
# Assumed for reads from a PCIe 4.0 NVMe drive, which does not report its speed.
DRIVE_RATE = 7e9
# Assumed where no link reports its speed, as in most virtual machines and pods: 200 Gbit/s.
UNKNOWN_LINK_RATE = 25e9

# Several connections fill even a slow link better than one.
MIN_DEFAULT_WORKERS = 4
# Enough for a card of eight drives. Every worker costs memory here and a connection on each card.
MAX_DEFAULT_WORKERS = 32


def usable_cores(root: Path = _ROOT) -> int:
    """Return the cores of this process's cpuset, or its cgroup's CPU quota, rounded up, if that is less."""
    return math.ceil(min(len(os.sched_getaffinity(0)), cpu_limit(root) or math.inf))


def link_rates(root: Path = _ROOT) -> dict[str, float]:
    """Return the rate of each physical link that is up and reports one, by the name of its device.

    Bonds, VLANs and veth pairs are left out, because their speeds are repeated or made up. An RDMA port
    counts by itself if it has no network interface here.
    """
    rates = {}
    for interface in sorted(root.glob("sys/class/net/*")):
        megabits = _read(interface / "speed")
        if (
            (interface / "device").exists()
            and _read(interface / "operstate") == "up"
            and megabits.isdecimal()
        ):
            rates[interface.name] = int(megabits) * 1e6 / 8
    for port in sorted(root.glob("sys/class/infiniband/*/ports/*")):
        adapter = port.parent.parent
        counted = any(interface.name in rates for interface in adapter.glob("device/net/*"))
        gigabits = _read(port / "rate").partition(" ")[0]
        active = _read(port / "state").endswith("ACTIVE")
        if (adapter / "device").exists() and active and gigabits and not counted:
            rates[f"{adapter.name}/{port.name}"] = float(gigabits) * 1e9 / 8
    return rates


def network_rate(root: Path = _ROOT) -> float:
    """Return the sum of `link_rates`, or an assumed rate if there are none."""
    return sum(link_rates(root).values()) or UNKNOWN_LINK_RATE


def default_workers(cores: int) -> int:
    """Return the workers of a gateway whose cards are on its own host.

    The drives do not count, because one path may be a RAID of any speed. Idle workers sleep, but half of the
    `cores` are left to the engines even during a restore.
    """
    return max(min(cores // 2, MAX_DEFAULT_WORKERS), 1)


def workers_for_rate(cores: int, rate: float) -> int:
    """Return the workers that move `rate` over TCP, up to `default_workers`.

    Further workers would only take connections on cards that other gateways share.
    """
    wanted = max(math.ceil(rate / WORKER_RATE), MIN_DEFAULT_WORKERS)
    return min(wanted, default_workers(cores))


def workers_for_memory(limit: int) -> int:
    """Return the most workers to choose within `limit` bytes, of which the queues may take a quarter."""
    return max(limit // (4 * MAX_CARD_LIMIT * QUEUE_MEMORY_BYTES), MIN_DEFAULT_WORKERS)


@functools.cache  # the dataplane narrows its own cpuset later
def workers_for_links() -> int:
    """Return `workers_for_rate` for this host's links, within this process's cores less one for Python."""
    workers = workers_for_rate(os.cpu_count() or 1, network_rate())
    return max(min(workers, usable_cores() - 1), 1)


def _read(file: Path) -> str:
    try:
        return file.read_text(encoding="utf-8", errors="replace").strip()
    except OSError:  # reading the speed of a link that is down fails with EINVAL
        return ""
