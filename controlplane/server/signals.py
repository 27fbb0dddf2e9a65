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
from functools import partial
from typing import NamedTuple

import psutil

from controlplane.base.output import drain_stderr


class SignalEvents(NamedTuple):
    stop: asyncio.Event
    repeated_stop: asyncio.Event
    reload: asyncio.Event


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
def signal_events(on_stop: Callable[[], None]) -> Iterator[SignalEvents]:
    """Yield the events that the signals set. Afterwards, the process ignores the signals."""
    loop = asyncio.get_running_loop()
    events = SignalEvents(asyncio.Event(), asyncio.Event(), asyncio.Event())

    def request_stop(number: int) -> None:
        # After the terminal has closed, nobody would see what an interrupted stop has lost.
        if events.stop.is_set() and number != signal.SIGHUP:
            events.repeated_stop.set()
        events.stop.set()
        on_stop()

    handlers: dict[int, Callable[[], None]] = {signal.SIGHUP: events.reload.set}
    handlers |= {number: partial(request_stop, number) for number in _stop_signals()}
    for number, handler in handlers.items():
        loop.add_signal_handler(number, handler)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, handlers)
    try:
        yield events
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
