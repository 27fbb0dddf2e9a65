"""The resources that processes and their descendants have used."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

import psutil


def _members(pids: Iterable[int]) -> set[psutil.Process]:
    roots = [psutil.Process(pid) for pid in pids]
    return {member for root in roots for member in (root, *root.children(recursive=True))}


def cpu_seconds(pids: Iterable[int]) -> float:
    """Return the CPU time, including that of descendants that have exited."""
    seconds = 0.0
    for process in _members(pids):
        with suppress(psutil.NoSuchProcess):
            times = process.cpu_times()
            seconds += times.user + times.system + times.children_user + times.children_system
    return seconds


def drive_bytes(pids: Iterable[int]) -> int:
    """Return the bytes that were read from drives, and not from the page cache."""
    return sum(process.io_counters().read_bytes for process in _members(pids))
