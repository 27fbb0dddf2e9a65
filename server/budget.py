"""Divides a machine's cores and memory among the cards and the gateway. Engines need most of both."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

import psutil

from controlplane.base.cgroups import memory_limit
from controlplane.base.nvme import DEFAULT_CARD_LIMIT, QUEUE_MEMORY_BYTES
from controlplane.base.throughput import default_workers, usable_cores, workers_for_memory
from server.errors import ServerError

_MIB = 1 << 20
# `akv serve` itself, akv-control, and the commands that they run.
_CONTROL_BYTES = 224 * _MIB
# The dataplane without its arenas and queues (dataplane/resources.py).
_DATAPLANE_BYTES = 256 * _MIB
_MIN_SHARED_BYTES = 16 * _MIB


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
        index_memory: Bytes for the indexes of all cards.
        dataplane_memory: The dataplane's part of the cgroup's limit in bytes, or None without a limit.
        card_spare_memory: Bytes of that limit that each card gets beyond its need and its index, or None.
    """

    workers: int
    shared_memory: int
    index_memory: int
    dataplane_memory: int | None = None
    card_spare_memory: int | None = None


def this_machine() -> Machine:
    installed = psutil.virtual_memory().total
    memory = min(installed, memory_limit() or installed)
    return Machine(usable_cores(), memory, memory_is_limited=memory < installed)


def plan_budget(
    machine: Machine, card_needs: Sequence[int], *, gateway: bool = True, workers: int | None = None
) -> Budget:
    """Allow a quarter of the memory for the cards' indexes, and up to another quarter for arenas.

    Every process would take a cgroup's limit for its own, so each is also given its part of the limit.
    `card_needs` has the least bytes of memory of each card. `workers` replaces the default number.

    Raises:
        ServerError: The limit is too low for these cards.
    """
    quarter = machine.memory // 4
    budget = Budget(
        workers=workers or min(default_workers(machine.cores), workers_for_memory(machine.memory)),
        shared_memory=min(quarter, 8192 * _MIB),
        index_memory=quarter,
    )
    if not machine.memory_is_limited:
        return budget

    queues = budget.workers * max(len(card_needs), DEFAULT_CARD_LIMIT)
    dataplane_need = _DATAPLANE_BYTES + queues * QUEUE_MEMORY_BYTES + _MIN_SHARED_BYTES if gateway else 0
    needed = _CONTROL_BYTES + dataplane_need + sum(card_needs)
    spare = machine.memory - needed
    if spare < 0:
        raise ServerError(
            f"the server needs {math.ceil(needed / _MIB)} MiB of memory, but its cgroup allows "
            f"{machine.memory // _MIB} MiB; raise the limit, or serve fewer drives"
        )
    if not card_needs:
        return replace(budget, dataplane_memory=dataplane_need + spare)
    for_indexes = min(quarter, spare // 3)
    for_dataplane = (spare - for_indexes) // 2 if gateway else 0
    return replace(
        budget,
        shared_memory=min(budget.shared_memory, _MIN_SHARED_BYTES + for_dataplane),
        index_memory=for_indexes,
        dataplane_memory=dataplane_need + for_dataplane,
        card_spare_memory=(spare - for_indexes - for_dataplane) // len(card_needs),
    )
