"""Follows the process that frees a dataplane's memory tier (dataplane/core/gateway/memory_keeper.hpp).

`akv-supervisor` imports this module, so it may use no third-party library.
"""

from __future__ import annotations

import mmap
import os
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from controlplane.base.backoff import Deadline

KEEPER_NAME = "akv-tier-keeper"
WAIT_EVENT = "Waiting for the previous dataplane to exit"
PROGRESS_SECONDS = 5.0
# The wait for a keeper ends if the keeper has freed nothing for this long.
STALL_SECONDS = 60.0
# Less memory than this is freed too quickly for a report.
_REPORTED_BYTES = 256 << 20
_POLL_SECONDS = 0.02
_PF_EXITING = 4


@dataclass(frozen=True, slots=True)
class ProcessStatus:
    """Some fields of /proc/PID/stat."""

    pid: int
    name: str
    parent: int
    is_exiting: bool
    resident_bytes: int


def process_status(pid: int) -> ProcessStatus | None:
    """Return the status of a process, or None if the process is gone or hidden."""
    with suppress(OSError, IndexError):
        head, _, tail = Path(f"/proc/{pid}/stat").read_text(errors="replace").rpartition(")")
        fields = tail.split()
        is_exiting = bool(int(fields[6]) & _PF_EXITING)
        resident_bytes = int(fields[21]) * mmap.PAGESIZE
        return ProcessStatus(pid, head.partition("(")[2], int(fields[1]), is_exiting, resident_bytes)
    return None


def is_exiting(pid: int) -> bool:
    """Return True from the start of a process's exit until the process is reaped."""
    process = process_status(pid)
    return process is not None and process.is_exiting


def find_keepers() -> list[ProcessStatus]:
    """Return the keepers of all dataplanes, whether these run or have exited."""
    processes = (process_status(int(name)) for name in os.listdir("/proc") if name.isdecimal())
    return [process for process in processes if process and process.name == KEEPER_NAME]


def keepers_of(config_file: Path) -> list[int]:
    """Return the keepers of the dataplanes with this configuration, whose arguments a keeper shares."""
    pids = []
    for keeper in find_keepers():
        if is_exiting(keeper.parent):  # A hung drive delays the dataplane's exit, for which the keeper waits.
            continue
        with suppress(OSError):
            if os.fsencode(config_file) in Path(f"/proc/{keeper.pid}/cmdline").read_bytes().split(b"\0"):
                pids.append(keeper.pid)
    return pids


def wait_for_keepers(pids: Collection[int], report: Callable[[int], None]) -> None:
    """Wait until the keepers have exited or stalled. `report` receives the remaining bytes at intervals."""
    next_report = Deadline(0)
    stall = Deadline(STALL_SECONDS)
    previous = None
    while not stall.expired:
        keepers = [keeper for keeper in map(process_status, pids) if keeper and keeper.name == KEEPER_NAME]
        remaining = sum(keeper.resident_bytes for keeper in keepers)
        if not remaining:
            return
        if remaining != previous:
            stall = Deadline(STALL_SECONDS)
            previous = remaining
        if remaining >= _REPORTED_BYTES and next_report.expired:
            report(remaining)
            next_report = Deadline(PROGRESS_SECONDS)
        time.sleep(_POLL_SECONDS)


def reap_keepers() -> None:
    """Reap the keepers that a container's first process inherits. Other children are left to their owners."""
    with suppress(ChildProcessError):
        while exited := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT):
            process = process_status(exited.si_pid)
            if process is None or process.name != KEEPER_NAME:
                return
            os.waitpid(exited.si_pid, 0)
