"""Runs slow work in background threads of the engine's process."""

from __future__ import annotations

import ctypes
import os
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import cache
from queue import SimpleQueue
from typing import TypeVar

_Result = TypeVar("_Result")
_RESERVE_NAME = "akv-reserve"


def run_in_background(work: Callable[[], _Result]) -> Future[_Result]:
    """Run `work` on a new daemon thread, which unlike an executor's thread does not delay process exit.

    While the process can start no thread, as at its container's pids limit, a reserve thread runs the work.
    """
    future: Future[_Result] = Future()

    def run() -> None:
        try:
            disable_openmp()
            future.set_result(work())
        except Exception as error:  # noqa: BLE001 - the future raises it
            future.set_exception(error)

    reserve = None
    try:
        reserve = _reserve_thread(os.getpid())
        threading.Thread(target=run, name="akv-background", daemon=True).start()
    except RuntimeError:
        # Work on the reserve thread may wait for the work that it starts.
        if reserve is None or threading.current_thread().name == _RESERVE_NAME:
            run()
        else:
            reserve.put(run)
    return future


@cache
def _reserve_thread(_pid: int) -> SimpleQueue[Callable[[], None]]:
    """Start the reserve thread, and return its queue. A forked process needs a thread of its own."""
    queue: SimpleQueue[Callable[[], None]] = SimpleQueue()

    def serve() -> None:
        while True:
            queue.get()()

    threading.Thread(target=serve, name=_RESERVE_NAME, daemon=True).start()
    return queue


def start_executor(name: str, prepare: Callable[[], None]) -> ThreadPoolExecutor:
    """Return an executor whose only thread starts now, so that a later shortage of threads fails no call."""
    executor = ThreadPoolExecutor(1, name, prepare)
    executor.submit(lambda: None)
    return executor


def disable_openmp() -> None:
    """Make PyTorch run the calling thread's CPU operations on that thread alone. Other threads are unchanged.

    Each thread that runs a parallel operation gets its own OpenMP team. Once the teams have more threads than
    the process has cores, GNU OpenMP lets all of them sleep between operations instead of spinning, which
    slows a model on a CPU by a quarter. `torch.set_num_threads` is no remedy, because its value also applies
    to every thread that the engine starts later.
    """
    torch = sys.modules.get("torch")
    if torch and (set_num_threads := find_torch_function("omp_set_num_threads")):
        torch.get_num_threads()  # A thread's first such call or operation applies PyTorch's global value.
        set_num_threads(1)


@cache
def find_torch_function(name: str) -> Callable[..., int] | None:
    """Return the C function that PyTorch's libraries call by this name, or None. Its calls keep the GIL.

    A process may have several copies of a runtime. Like the dynamic linker, the search prefers global
    symbols, such as those of `LD_PRELOAD`, to PyTorch's own dependencies.
    """
    extension = getattr(sys.modules["torch"]._C, "__file__", None)
    libraries = (ctypes.PyDLL(path) for path in (None, extension))
    return next((getattr(library, name) for library in libraries if hasattr(library, name)), None)
