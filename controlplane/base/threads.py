"""Keeps a daemon running while it can start no thread or process, as at its container's pids limit.

`akv-supervisor` imports this module, so it may use no third-party library.
"""

from __future__ import annotations

import asyncio
import errno
import os
import resource
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any, TypeVar

T = TypeVar("T")

THREAD_LIMIT_REMEDY = (
    "end the processes that use up the limit, or raise the container's pids limit, TasksMax or `ulimit -u`"
)
# One call may hang on a drive, and must then not delay all others.
_RESERVED_THREADS = 2


class ReservedThreadPool(ThreadPoolExecutor):
    """A pool that starts `reserved` threads at once. Calls wait for its threads if it cannot start more.

    Raises:
        OSError: The reserved threads cannot be started.
    """

    def __init__(self, max_workers: int | None = None, name: str = "", reserved: int = 1) -> None:
        super().__init__(max_workers, name)
        self._has_reserve = False
        all_started = threading.Event()
        try:
            for _ in range(reserved):
                self.submit(all_started.wait)
        finally:
            all_started.set()
        self._has_reserve = True

    def _adjust_thread_count(self) -> None:
        # `submit` has queued the call by now. After an error, the call would run although nobody awaits it.
        try:
            super()._adjust_thread_count()
        except RuntimeError as error:
            if not self._has_reserve:
                raise _no_thread_error() from error


def run_loop(
    main: Coroutine[Any, Any, T], loop_factory: Callable[[], asyncio.AbstractEventLoop] | None = None
) -> T:
    """Like `asyncio.run`, but `asyncio.to_thread` and the loop's shutdown need no new thread."""
    pool = ReservedThreadPool(name="asyncio", reserved=_RESERVED_THREADS)
    runner = asyncio.Runner(loop_factory=loop_factory)
    try:
        runner.get_loop().set_default_executor(pool)
        return runner.run(main)
    finally:
        try:
            runner.close()
        except RuntimeError:  # asyncio waits for the pool on a further thread.
            pool.shutdown()


def start_daemon_thread(work: Callable[[], object], name: str) -> threading.Thread:
    """Run `work` on a thread that does not delay the process's exit.

    Raises:
        OSError: No thread can be started.
    """
    thread = threading.Thread(target=work, name=name, daemon=True)
    try:
        thread.start()
    except RuntimeError as error:
        raise _no_thread_error() from error
    return thread


async def start_process(*command: str, **options: Any) -> asyncio.subprocess.Process:
    """Call `asyncio.create_subprocess_exec`. A cancellation takes effect at the caller's next `await`.

    A cancellation during the start would make asyncio reap a short command twice, and log a warning.

    Raises:
        OSError: The process cannot be started, or the thread on which asyncio would wait for it.
    """
    starting = asyncio.create_task(asyncio.create_subprocess_exec(*command, **options))
    is_cancelled = False
    while not starting.done():
        try:
            await asyncio.wait([starting])
        except asyncio.CancelledError:
            is_cancelled = True
    if is_cancelled and (caller := asyncio.current_task()):
        caller.uncancel()  # The count of cancellations must stay the same, because timeouts depend on it.
        caller.cancel()
    try:
        return starting.result()
    except (BlockingIOError, RuntimeError) as error:
        raise _no_thread_error() from error


def thread_shortage() -> str | None:
    """Return the cause if this process cannot start a thread now.

    This makes an attempt, because the limit may be that of a parent cgroup which a container cannot see.
    """
    try:
        start_daemon_thread(lambda: None, "probe").join()
    except OSError:
        return f"no thread or process can be started, because {_exhausted_limit()}"
    return None


def _no_thread_error() -> OSError:
    return OSError(errno.EAGAIN, f"no thread or process can be started; {THREAD_LIMIT_REMEDY}")


def _exhausted_limit() -> str:
    for directory in _pids_cgroups():
        with suppress(OSError, ValueError):  # A cgroup without a limit has the value "max".
            limit = int((directory / "pids.max").read_text())
            if int((directory / "pids.current").read_text()) >= limit:
                return f"the cgroup {directory} has reached its pids.max of {limit}"
    limit, _ = resource.getrlimit(resource.RLIMIT_NPROC)
    if limit == resource.RLIM_INFINITY or os.getuid() == 0:
        return "a limit of the pod or the host is reached"
    return f"the user's `ulimit -u` of {limit}, or a limit of the pod or the host, is reached"


def _pids_cgroups() -> list[Path]:
    """Return this process's cgroups and their ancestors, in version 2 and in version 1's pids hierarchy."""
    directories = []
    with suppress(OSError):
        for line in Path("/proc/self/cgroup").read_text().splitlines():
            _, controllers, path = line.split(":", 2)
            if controllers in ("", "pids"):
                group = Path(path.lstrip("/"))
                directories += [Path("/sys/fs/cgroup", controllers, name) for name in (group, *group.parents)]
    return directories
