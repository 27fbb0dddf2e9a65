"""Divides a machine's cores and memory among the cards and the gateway. Engines need most of both."""

from __future__ import annotations

import math
import os
from collections.abc import Sequence
from dataclasses import dataclass

import psutil

from controlplane.base.cgroups import cpu_limit, memory_limit

_MIB = 1 << 20
_CORES_PER_WORKER = 4
_MAX_WORKERS = 8
# Index and eviction policy (docs/reference/softcard.md), if every key is a chain of its own.
INDEX_BYTES_PER_KEY = 206
# The card's own default, and its range for --max-keys.
_SMALLEST_VALUE_BYTES = 16 << 10
_MIN_KEYS = 65536
_MAX_KEYS = 1 << 31


@dataclass(frozen=True, slots=True)
class Machine:
    """The cores and the bytes of memory that this process may use."""

    cores: int
    memory: int


@dataclass(frozen=True, slots=True)
class Budget:
    """Limits, of which only what the traffic needs is allocated.

    Attributes:
        workers: The gateway's threads. Cards choose their own, which sleep when idle.
        shared_memory: Bytes for the arenas of the gateway's clients.
        receive_memory: Bytes of each card for values that are arriving.
        bytes_per_key: The mean value size below which the index is full before the drives are.
    """

    workers: int
    shared_memory: int
    receive_memory: int
    bytes_per_key: int

    def max_keys(self, capacity: int) -> int:
        """Return the key limit of a card with `capacity` bytes."""
        return _clamp(capacity // self.bytes_per_key, _MIN_KEYS, _MAX_KEYS)


def this_machine() -> Machine:
    cores = min(len(os.sched_getaffinity(0)), cpu_limit() or math.inf)
    memory = min(psutil.virtual_memory().total, memory_limit() or math.inf)
    return Machine(math.ceil(cores), int(memory))


def plan_budget(machine: Machine, capacities: Sequence[int]) -> Budget:
    """Allow a quarter of the memory for the cards' indexes, and up to another quarter for arenas."""
    quarter = machine.memory // 4
    keys = quarter // INDEX_BYTES_PER_KEY
    return Budget(
        workers=_clamp(machine.cores // _CORES_PER_WORKER, 1, _MAX_WORKERS),
        shared_memory=min(quarter, 8192 * _MIB),
        receive_memory=_clamp(machine.memory // 32 // len(capacities), 32 * _MIB, 1024 * _MIB),
        bytes_per_key=max(math.ceil(sum(capacities) / keys), _SMALLEST_VALUE_BYTES),
    )


def _clamp(value: int, low: int, high: int) -> int:
    return max(low, min(value, high))
