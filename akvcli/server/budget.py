"""Divides a machine's cores and memory among the cards and the gateway. Engines need most of both."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

import psutil

from akvcli.server.errors import ServerError
from controlplane.base.cgroups import memory_limit
from controlplane.base.nvme import DEFAULT_CARD_LIMIT, QUEUE_MEMORY_BYTES
from controlplane.base.throughput import DRIVE_RATE, default_workers, usable_cores

_MIB = 1 << 20
# Index and eviction policy (docs/reference/softcard.md), if every key is a chain of its own.
INDEX_BYTES_PER_KEY = 206
# The card's own default, and its range for --max-keys.
_SMALLEST_VALUE_BYTES = 16 << 10
_MIN_KEYS = 65536
_MAX_KEYS = 1 << 31
# `akv serve` itself, akv-control, and the commands that they run.
_CONTROL_BYTES = 224 * _MIB
# The dataplane without its arenas and queues (dataplane/resources.py).
_DATAPLANE_BYTES = 256 * _MIB
_MIN_SHARED_BYTES = 16 * _MIB
# A card without its index, and its capacity per byte of segment state (softcard/cli/memory_plan.cpp).
_CARD_BYTES = 116 * _MIB
_CAPACITY_PER_SEGMENT_BYTE = 200_000
# Each drive after a card's first adds a buffer for one value.
_DRIVE_BYTES = 8 * _MIB


@dataclass(frozen=True, slots=True)
class Machine:
    """The cores and the bytes of memory that this process may use, and whether a cgroup enforces those."""

    cores: int
    memory: int
    memory_is_limited: bool = False


@dataclass(frozen=True, slots=True)
class Budget:
    """Limits, of which only what the traffic needs is allocated.

    Attributes:
        workers: The gateway's threads. Cards choose their own, which sleep when idle.
        shared_memory: Bytes for the arenas of the gateway's clients.
        bytes_per_key: The mean value size below which the index is full before the drives are.
        dataplane_memory: The dataplane's part of the cgroup's limit in bytes, or None without a limit.
        card_spare_memory: Bytes of that limit that each card gets beyond its need, or None.
    """

    workers: int
    shared_memory: int
    bytes_per_key: int
    dataplane_memory: int | None = None
    card_spare_memory: int | None = None

    def max_keys(self, capacity: int) -> int:
        """Return the key limit of a card with `capacity` bytes."""
        return _clamp(capacity // self.bytes_per_key, _MIN_KEYS, _MAX_KEYS)

    def card_memory(self, capacity: int, drives: int = 1) -> int | None:
        """Return the card's part of the cgroup's limit in bytes, or None without a limit."""
        if self.card_spare_memory is None:
            return None
        return (
            _card_need(capacity, self.max_keys(capacity))
            + (drives - 1) * _DRIVE_BYTES
            + self.card_spare_memory
        )


def this_machine() -> Machine:
    installed = psutil.virtual_memory().total
    memory = min(installed, memory_limit() or installed)
    return Machine(usable_cores(), memory, memory_is_limited=memory < installed)


def plan_budget(
    machine: Machine,
    capacities: Sequence[int],
    *,
    drives: int | None = None,
    gateway: bool = True,
    workers: int | None = None,
) -> Budget:
    """Allow a quarter of the memory for the cards' indexes, and up to another quarter for arenas.

    Every process would take a cgroup's limit for its own, so each is also given its part of that.

    `capacities` has each card's total, and `drives` is the number of all their drives, by default one each.
    `workers` replaces the number that suits the cores and the drives.

    Raises:
        ServerError: The limit is too low for these cards.
    """
    quarter = machine.memory // 4
    budget = Budget(
        workers=workers or default_workers(machine.cores, (drives or len(capacities)) * DRIVE_RATE),
        shared_memory=min(quarter, 8192 * _MIB),
        bytes_per_key=_bytes_per_key(capacities, quarter),
    )
    if not machine.memory_is_limited:
        return budget

    queues = budget.workers * max(len(capacities), DEFAULT_CARD_LIMIT)
    dataplane_need = _DATAPLANE_BYTES + queues * QUEUE_MEMORY_BYTES + _MIN_SHARED_BYTES if gateway else 0
    needed = _CONTROL_BYTES + dataplane_need + sum(_card_need(size, _MIN_KEYS) for size in capacities)
    if drives is not None:
        needed += (drives - len(capacities)) * _DRIVE_BYTES
    spare = machine.memory - needed
    if spare < 0:
        raise ServerError(
            f"the server needs {math.ceil(needed / _MIB)} MiB of memory, but its cgroup allows "
            f"{machine.memory // _MIB} MiB; raise the limit, or serve fewer drives"
        )
    for_indexes = min(quarter, spare // 3)
    for_dataplane = (spare - for_indexes) // 2 if gateway else 0
    return replace(
        budget,
        shared_memory=min(budget.shared_memory, _MIN_SHARED_BYTES + for_dataplane),
        bytes_per_key=_bytes_per_key(capacities, for_indexes),
        dataplane_memory=dataplane_need + for_dataplane,
        card_spare_memory=(spare - for_indexes - for_dataplane) // len(capacities),
    )


def _bytes_per_key(capacities: Sequence[int], index_bytes: int) -> int:
    keys = max(index_bytes // INDEX_BYTES_PER_KEY, _MIN_KEYS)
    return max(math.ceil(sum(capacities) / keys), _SMALLEST_VALUE_BYTES)


def _card_need(capacity: int, keys: int) -> int:
    return _CARD_BYTES + capacity // _CAPACITY_PER_SEGMENT_BYTE + keys * INDEX_BYTES_PER_KEY


def _clamp(value: int, low: int, high: int) -> int:
    return max(low, min(value, high))
