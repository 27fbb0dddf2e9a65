"""The signals of `akv serve`.

The entry point blocks SIGINT, SIGTERM and SIGHUP before its imports. Each function here unblocks the signals
that it handles, so that a signal that arrived earlier takes effect then.
"""

from __future__ import annotations

import asyncio
import errno
import os
import signal
import termios
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

import psutil

from controlplane.base.output import drain_stderr


def exit_on_stop(code: int) -> None:
    """Exit at once on a stop signal. Before the cards start, there is nothing to stop in order.

    Raising KeyboardInterrupt would be unreliable, because a task or a finalizer can swallow the exception.
    """

    def exit_now(*_: object) -> None:
        for command in psutil.Process().children():
            with suppress(psutil.Error):
                command.kill()
        drain_stderr()
        os._exit(code)

    numbers = _stop_signals()
    for number in numbers:
        signal.signal(number, exit_now)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, numbers)


@contextmanager
def signal_events(on_stop: Callable[[], None]) -> Iterator[tuple[asyncio.Event, asyncio.Event]]:
    """Yield the events that request a stop and a reload. Afterwards, the process ignores the signals."""
    loop = asyncio.get_running_loop()
    stop = asyncio.Event()
    reload = asyncio.Event()

    def request_stop() -> None:
        stop.set()
        on_stop()

    handlers = {signal.SIGHUP: reload.set} | dict.fromkeys(_stop_signals(), request_stop)
    for number, handler in handlers.items():
        loop.add_signal_handler(number, handler)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, handlers)
    try:
        yield stop, reload
    finally:
        for number in handlers:
            loop.remove_signal_handler(number)
            signal.signal(number, signal.SIG_IGN)


def _stop_signals() -> list[signal.Signals]:
    """Return the signals that stop the server. Closing its terminal does so too, except under nohup."""
    numbers = [signal.SIGINT, signal.SIGTERM]
    if _has_terminal() and signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:
        numbers.append(signal.SIGHUP)
    return numbers


def _has_terminal() -> bool:
    try:
        termios.tcgetattr(0)
    except termios.error as error:
        return errno.EIO in error.args  # The terminal has been closed already.
    return True
