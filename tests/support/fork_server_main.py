"""The process behind `ForkServer`. Runs in the engines' environment, with the arguments SOCKET MODULE..."""

from __future__ import annotations

import ctypes
import gc
import importlib
import os
import runpy
import signal
import subprocess
import sys
from contextlib import suppress
from multiprocessing.connection import Connection, Listener, wait
from pathlib import Path
from typing import NoReturn

from controlplane.fleet.agent.process_id import pidfd_open

_CLONE_NEWNS = 0x20000


def reap_children(*_: object) -> None:
    """Reap exited children. Ignoring SIGCHLD instead would drop their CPU time from this process's total."""
    with suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass


def accept_and_fork(address: str) -> Connection:
    """Accept connections for ever. Returns only in the children, each with its connection."""
    signal.signal(signal.SIGCHLD, reap_children)
    listener = Listener(f"{address}.new")
    os.link(f"{address}.new", address)  # The socket appears only once it accepts connections.
    os.unlink(f"{address}.new")
    while True:
        connection = listener.accept()
        if os.fork() == 0:
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            os.setsid()
            return connection
        connection.close()


def supervise(pid: int, connection: Connection) -> NoReturn:
    """Report the program's exit code, or kill it if the test process exits first."""
    if connection in wait([connection, pidfd_open(pid)]):
        os.killpg(pid, signal.SIGKILL)
    else:
        connection.send(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
    os._exit(0)


def mount_own_shm(size: str) -> None:
    if ctypes.CDLL(None, use_errno=True).unshare(_CLONE_NEWNS) != 0:
        raise OSError(ctypes.get_errno(), "unshare(CLONE_NEWNS) failed")
    subprocess.run(["mount", "--make-rprivate", "/"], check=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size}", "tmpfs", "/dev/shm"], check=True)


def run(command: list[str], log_file: Path, shm_size: str | None) -> None:
    """Run `env NAME=VALUE... python -m MODULE ...` or `env NAME=VALUE... SCRIPT ...` in this process."""
    with log_file.open("a") as log:
        os.dup2(log.fileno(), sys.stdout.fileno())
        os.dup2(log.fileno(), sys.stderr.fileno())
    if shm_size:
        mount_own_shm(shm_size)
    arguments = command[1:]
    while "=" in arguments[0]:
        name, value = arguments.pop(0).split("=", 1)
        os.environ[name] = value
    if arguments[1] == "-m":
        sys.argv = arguments[2:]
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
    else:
        sys.argv = arguments
        runpy.run_path(sys.argv[0], run_name="__main__")


def main(address: str, *modules: str) -> None:
    gc.disable()
    for module in modules:
        importlib.import_module(module)
    gc.freeze()
    gc.enable()
    sys.stdout.flush()

    connection = accept_and_fork(address)
    request = connection.recv()
    if pid := os.fork():
        supervise(pid, connection)
    os.setsid()
    connection.send(os.getpid())
    connection.close()
    run(*request)


if __name__ == "__main__":
    main(*sys.argv[1:])
