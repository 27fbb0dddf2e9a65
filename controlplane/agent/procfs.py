"""Process and socket lookups in /proc, and signalling that is safe against PID reuse."""

from __future__ import annotations

import ctypes
import os
import signal
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

from pydantic import Field

# Python builds for old glibc, such as conda's, lack these calls. x86-64 and aarch64 number them alike.
_SYS_PIDFD_SEND_SIGNAL = 424
_SYS_PIDFD_OPEN = 434
_libc = ctypes.CDLL(None, use_errno=True)

PROC = Path("/proc")
_START_TIME_FIELD = 19  # field 22 in proc(5), counted from after the command name

_ESTABLISHED, _LISTEN = "01", "0A"
NET = Path("/proc/self/net")


@dataclass(frozen=True, slots=True)
class ProcessId:
    """Identifies a process uniquely by PID, start time (clock ticks since boot) and boot ID."""

    pid: Annotated[int, Field(gt=1)]
    start_ticks: int
    boot_id: str


def boot_id() -> str:
    return (PROC / "sys/kernel/random/boot_id").read_text(encoding="ascii").strip()


def identify(pid: int) -> ProcessId | None:
    """Return the identity of a running process, or None if it is gone or a zombie."""
    try:
        text = (PROC / str(pid) / "stat").read_text(encoding="utf-8", errors="replace")
    except OSError:
        return None
    fields = text.rpartition(")")[2].split()  # the name may hold spaces and parentheses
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
    """Return a descriptor that refers to the process, or raise ProcessLookupError."""
    return _syscall(_SYS_PIDFD_OPEN, pid, 0)


def send_signal(process: ProcessId, number: signal.Signals) -> bool:
    """Signal a process unless its PID has been reused. Return False if it is gone.

    Raises:
        PermissionError: The process belongs to another user.
    """
    try:
        descriptor = pidfd_open(process.pid)
    except ProcessLookupError:
        return False
    try:
        # Check after opening, because a pidfd always refers to the same process.
        if identify(process.pid) != process:
            return False
        _syscall(_SYS_PIDFD_SEND_SIGNAL, descriptor, number, 0, 0)
    except ProcessLookupError:
        return False
    finally:
        os.close(descriptor)
    return True


def find_by_environment(entry: str) -> Iterator[ProcessId]:
    """Yield the readable processes whose initial environment contains the NAME=VALUE entry."""
    encoded = entry.encode()
    for directory in PROC.iterdir():
        if not directory.name.isdigit() or int(directory.name) == os.getpid():
            continue
        process = identify(int(directory.name))
        try:
            environment = (directory / "environ").read_bytes()
        except OSError:
            continue
        if process is not None and encoded in environment.split(b"\0"):
            yield process


def count_connections(port: int, net: Path = NET) -> int:
    """Count the established TCP connections to a local port."""
    return _count_sockets(port, _ESTABLISHED, net)


def is_listening(port: int, net: Path = NET) -> bool:
    return _count_sockets(port, _LISTEN, net) > 0


def _count_sockets(port: int, state: str, net: Path) -> int:
    suffix = f":{port:04X}"
    rows = [line.split() for name in ("tcp", "tcp6") for line in _table_rows(net / name)]
    return sum(1 for row in rows if len(row) > 3 and row[1].endswith(suffix) and row[3] == state)


def _table_rows(table: Path) -> list[str]:
    try:
        return table.read_text(encoding="ascii").splitlines()[1:]
    except OSError:
        return []
