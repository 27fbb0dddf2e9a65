"""Run a program that is killed when its parent exits: `child_guard.py PARENT_PID PROGRAM ARGUMENT...`.

PR_SET_PDEATHSIG survives exec. This file runs in an isolated interpreter and may only import the standard
library.
"""

from __future__ import annotations

import ctypes
import os
import signal
import sys

_PR_SET_PDEATHSIG = 1


def guard_prefix() -> list[str]:
    """Return the words to put in front of a command, so that its program dies with the calling process."""
    return [sys.executable, "-I", "-S", "-B", __file__, str(os.getpid())]


def main(arguments: list[str]) -> None:
    """Set the parent-death signal, then exec the program."""
    parent, program = int(arguments[0]), arguments[1:]
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0) != 0:
        raise OSError(ctypes.get_errno(), "prctl(PR_SET_PDEATHSIG) failed")
    if os.getppid() != parent:
        return  # the parent exited before prctl took effect
    try:
        os.execv(program[0], program)  # noqa: S606 - no shell is wanted
    except OSError as error:  # The error does not name the file.
        sys.exit(f"cannot run {program[0]}: {error.strerror}")


if __name__ == "__main__":
    main(sys.argv[1:])
