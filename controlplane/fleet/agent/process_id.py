"""Persistent process identities, and signalling that is safe against PID reuse.

psutil is unsuitable for both. Its process start times depend on the wall clock, so after a clock step a
restarted agent would not recognise its engines. psutil also signals by PID, and a PID may be reused between
the identity check and the signal.
"""

from __future__ import annotations

import ctypes
import os
import signal
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

import psutil
from pydantic import Field

# Python builds for old glibc, such as conda's, have no wrappers for these system calls. The numbers are the
# same on x86-64 and aarch64.
_SYS_PIDFD_SEND_SIGNAL = 424
_SYS_PIDFD_OPEN = 434
_libc = ctypes.CDLL(None, use_errno=True)

_PROC = Path("/proc")
_START_TIME_FIELD = 19  # field 22 in proc(5), counted from after the command name


@dataclass(frozen=True, slots=True)
class ProcessId:
    """Identifies a process uniquely by PID, start time (clock ticks since boot) and boot ID."""

    pid: Annotated[int, Field(gt=1)]
    start_ticks: int
    boot_id: str


def boot_id() -> str:
    return (_PROC / "sys/kernel/random/boot_id").read_text(encoding="ascii").strip()


def identify(pid: int) -> ProcessId | None:
    """Return the identity of a running process, or None if the process does not exist or is a zombie."""
    try:
        text = (_PROC / str(pid) / "stat").read_text(encoding="utf-8", errors="replace")
    except OSError:
        return None
    fields = text.rpartition(")")[2].split()  # the command name may contain spaces and parentheses
    if len(fields) <= _START_TIME_FIELD or fields[0] in {"Z", "X"}:
        return None
    return ProcessId(pid, int(fields[_START_TIME_FIELD]), boot_id())


def is_running(process: ProcessId) -> bool:
    return identify(process.pid) == process


def _syscall(*arguments: int) -> int:
    result: int = _libc.syscall(*map(ctypes.c_long, arguments))
    if result < 0:
        error = ctypes.get_errno()
        raise OSError(error, os.strerror(error))
    return result


def pidfd_open(pid: int) -> int:
    """Return a descriptor that refers to the process.

    Raises:
        ProcessLookupError: No process has this PID.
    """
    return _syscall(_SYS_PIDFD_OPEN, pid, 0)


def send_signal(process: ProcessId, number: signal.Signals) -> bool:
    """Signal a process. Return False if the process has exited, even if its PID has been reused.

    Raises:
        PermissionError: The process belongs to another user.
    """
    try:
        descriptor = pidfd_open(process.pid)
    except ProcessLookupError:
        return False
    try:
        # Check the identity after opening the pidfd. A pidfd always refers to the same process, so PID reuse
        # after this check cannot redirect the signal.
        if identify(process.pid) != process:
            return False
        _syscall(_SYS_PIDFD_SEND_SIGNAL, descriptor, number, 0, 0)
    except ProcessLookupError:
        return False
    finally:
        os.close(descriptor)
    return True


def find_by_environment(name: str, value: str) -> Iterator[ProcessId]:
    """Yield the processes that were started with the environment variable `name` set to `value`.

    The calling process and processes with an unreadable environment are skipped.
    """
    for pid in psutil.pids():
        process = identify(pid)
        if process is None or pid == os.getpid():
            continue
        try:
            environment = psutil.Process(pid).environ()
        except (psutil.Error, OSError):
            continue
        if environment.get(name) == value:
            yield process
