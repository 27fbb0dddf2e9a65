"""Divides a machine's cores and memory among the cards and the gateway, leaving most for the engines."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

import psutil

from controlplane.base.cgroups import memory_limit
from controlplane.gateway.throughput import default_workers, usable_cores, workers_for_memory
from controlplane.model.nvme import DEFAULT_CARD_LIMIT, QUEUE_MEMORY_BYTES
from controlplane.server.errors import ServerError

_MIB = 1 << 20
# Memory for `akv serve` itself, with the control loop, and for the commands that it runs.
_CONTROL_BYTES = 224 * _MIB
# Memory for the dataplane, excluding its arenas and queues (dataplane/resources.py).
_DATAPLANE_BYTES = 256 * _MIB
_MIN_SHARED_BYTES = 16 * _MIB


@dataclass(frozen=True, slots=True)
class Machine:
    """The cores and bytes of memory that this process may use, and whether a cgroup limits the memory."""

    cores: int
    memory: int
    memory_is_limited: bool = False


@dataclass(frozen=True, slots=True)
class Budget:
    """Resource limits of the server's processes. Memory is allocated on demand, up to these limits.

    Attributes:
        workers: The number of gateway threads. Each card chooses its own thread count, and its threads sleep
            when idle.
        shared_memory: Bytes for the arenas of the gateway's clients.
        index_memory: Bytes for the indexes of all cards.
        dataplane_memory: The dataplane's part of the cgroup's limit in bytes, or None without a limit. The
            value is 0 if the limit was divided without a gateway.
        card_spare_memory: Bytes of the cgroup's limit that each card gets in addition to its minimum memory
            and its index, or None without a limit or without cards.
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
    machine: Machine,
    card_needs: Sequence[int],
    *,
    gateway: bool = True,
    workers: int | None = None,
    planned_cards: int = DEFAULT_CARD_LIMIT,
) -> Budget:
    """Plan the limits: up to a quarter of the memory for the cards' indexes, and up to a quarter for arenas.

    Under a cgroup memory limit, each process also gets an explicit share of the limit. Otherwise every
    process would assume that it can use the whole limit. Without a gateway, the indexes may use up to half.

    Args:
        machine: The resources to divide.
        card_needs: The minimum memory of each card, in bytes.
        gateway: Whether to reserve memory for a dataplane.
        workers: The number of gateway threads, or None for the default.
        planned_cards: The number of cards for whose queues the dataplane gets memory, at least.

    Raises:
        ServerError: The cgroup's limit is below the minimum memory of the processes.
    """
    quarter = machine.memory // 4
    budget = Budget(
        workers=workers or min(default_workers(machine.cores), workers_for_memory(machine.memory)),
        shared_memory=min(quarter, 8192 * _MIB),
        index_memory=quarter,
    )
    if not machine.memory_is_limited:
        return budget

    queues = budget.workers * max(len(card_needs), planned_cards)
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
    for_indexes = min(quarter, spare // 3) if gateway else spare // 2
    for_dataplane = (spare - for_indexes) // 2 if gateway else 0
    return replace(
        budget,
        shared_memory=min(budget.shared_memory, _MIN_SHARED_BYTES + for_dataplane),
        index_memory=for_indexes,
        dataplane_memory=dataplane_need + for_dataplane,
        card_spare_memory=(spare - for_indexes - for_dataplane) // len(card_needs),
    )
