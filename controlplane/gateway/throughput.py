"""Throughput estimates for a host's cores, links and drives, and the gateway's default share of the host.

Rates are in bytes per second. `root` is the directory that contains /sys and /proc.
"""

from __future__ import annotations

import functools
import math
import os
from pathlib import Path

from controlplane.base.cgroups import cpu_limit
from controlplane.base.files import read_or_empty
from controlplane.model.nvme import MAX_CARD_LIMIT, QUEUE_MEMORY_BYTES

_ROOT = Path("/")

# A gateway's CPU time to transfer one GB over TCP, from `make bench WHAT=restore` on a 2 GHz Xeon.
CPU_SECONDS_PER_GB = 0.45
WORKER_RATE = 1e9 / CPU_SECONDS_PER_GB
# Measured CPU time per GB of local reads, in which the gateway reads directly from its own host's drives.
# Values smaller than MIN_LOCAL_READ_BYTES are read through the card instead.
LOCAL_CPU_SECONDS_PER_GB = 0.2
LOCAL_WORKER_RATE = 1e9 / LOCAL_CPU_SECONDS_PER_GB
MIN_LOCAL_READ_BYTES = 256 << 10
# The read rate of a PCIe 4.0 NVMe drive. The rate is assumed, because drives do not report their speed.
DRIVE_RATE = 7e9
# The assumed network rate (200 Gbit/s) if no link reports its speed, as in most virtual machines and pods.
UNKNOWN_LINK_RATE = 25e9
# The memory tier's default share of the available memory. The rest remains for the page cache.
MEMORY_TIER_SHARE = 0.75

# Use several workers even on a slow link: each worker has its own connections, and several connections
# utilise a link better than a single connection.
MIN_DEFAULT_WORKERS = 4
# This many workers suffice for a card with eight drives. Each further worker would use gateway memory and a
# connection on every card.
MAX_DEFAULT_WORKERS = 32


def usable_cores(root: Path = _ROOT) -> int:
    """Return the size of this process's cpuset, capped by its cgroup's CPU quota (rounded up)."""
    return math.ceil(min(len(os.sched_getaffinity(0)), cpu_limit(root) or math.inf))


def link_rates(root: Path = _ROOT) -> dict[str, float]:
    """Return the rate of each physical link that is up and reports its speed, by device name.

    Bonds, VLANs and veth pairs are omitted, because their speeds are duplicates or fictitious. An RDMA port
    is included only if no network interface of its adapter was already counted.
    """
    rates = {}
    for interface in sorted(root.glob("sys/class/net/*")):
        megabits = read_or_empty(interface / "speed")  # unreadable while the link is down
        if (
            (interface / "device").exists()
            and read_or_empty(interface / "operstate") == "up"
            and megabits.isdecimal()
        ):
            rates[interface.name] = int(megabits) * 1e6 / 8
    for port in sorted(root.glob("sys/class/infiniband/*/ports/*")):
        adapter = port.parent.parent
        counted = any(interface.name in rates for interface in adapter.glob("device/net/*"))
        gigabits = read_or_empty(port / "rate").partition(" ")[0]
        active = read_or_empty(port / "state").endswith("ACTIVE")
        if (adapter / "device").exists() and active and gigabits and not counted:
            rates[f"{adapter.name}/{port.name}"] = float(gigabits) * 1e9 / 8
    return rates


def network_rate(root: Path = _ROOT) -> float:
    """Return the sum of `link_rates`, or an assumed rate if there are none."""
    return sum(link_rates(root).values()) or UNKNOWN_LINK_RATE


def default_workers(cores: int) -> int:
    """Return the default worker count for a gateway whose cards are on its own host.

    The count does not depend on the number of drives, because one drive path may be a RAID of any speed. Idle
    workers sleep, and the count leaves half of the `cores` to the engines even when all workers are busy.
    """
    return max(min(cores // 2, MAX_DEFAULT_WORKERS), 1)


def workers_for_rate(cores: int, rate: float) -> int:
    """Return the worker count needed for `rate` bytes per second over TCP, capped at `default_workers`.

    More workers would add no throughput, and would use up connections on cards that other gateways share.
    """
    wanted = max(math.ceil(rate / WORKER_RATE), MIN_DEFAULT_WORKERS)
    return min(wanted, default_workers(cores))


def workers_for_memory(limit: int) -> int:
    """Return how many workers' queues fit in a quarter of `limit` bytes, at least `MIN_DEFAULT_WORKERS`."""
    return max(limit // (4 * MAX_CARD_LIMIT * QUEUE_MEMORY_BYTES), MIN_DEFAULT_WORKERS)


@functools.cache  # The result must not change when the dataplane later narrows its own CPU affinity.
def workers_for_links() -> int:
    """Return the worker count for this host's network links, leaving one usable core for Python."""
    workers = workers_for_rate(os.cpu_count() or 1, network_rate())
    return max(min(workers, usable_cores() - 1), 1)
