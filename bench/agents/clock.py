"""Virtual time for code that blocks. Times are in seconds."""

from __future__ import annotations

import heapq
import itertools
import threading
import time
from collections.abc import Callable

# Virtual time starts far from any host's uptime, so that code which still reads the real clock fails instead
# of drifting.
_START = 1e7
# Added to every delay, so that floating-point rounding cannot wake a thread before its deadline.
_RESOLUTION = 1e-8


def _thread_cpu_seconds() -> float:
    # `time.thread_time` cannot be used here, because a simulation patches it.
    return time.clock_gettime(time.CLOCK_THREAD_CPUTIME_ID)


class _ThreadState(threading.local):
    cpu_seconds_in_waits = 0.0


class Alarm:
    """Wakes the thread in one call of `Clock.wait`. Only the first ring has an effect."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._has_rung = False
        self.turn = threading.Lock()
        self.turn.acquire()

    def ring(self) -> None:
        if not self._has_rung:
            self._has_rung = True
            self._clock.resume(self)


class Clock:
    """A discrete-event clock. Its threads run one at a time, and time passes only while all of them wait.

    The order of events depends only on their times and on the order of the calls, so a run is repeatable.
    """

    def __init__(self) -> None:
        self.now = _START
        self._events: list[tuple[float, int, Callable[[], object]]] = []
        self._numbers = itertools.count()
        self._resumed: list[Alarm] = []
        self._failure: BaseException | None = None
        self._main_alarm: Alarm | None = None
        self._thread = _ThreadState()

    def own_cpu_seconds(self) -> float:
        """Return the calling thread's real CPU time, without the events that the thread ran while waiting."""
        return _thread_cpu_seconds() - self._thread.cpu_seconds_in_waits

    def call_later(self, seconds: float, action: Callable[[], object]) -> None:
        """Run `action` after `seconds`, on any waiting thread. The action must not wait on this clock."""
        heapq.heappush(self._events, (self.now + seconds + _RESOLUTION, next(self._numbers), action))

    def spawn(self, function: Callable[[], None]) -> None:
        """Start a thread that never returns. Its exception is raised by the main thread's `wait`."""
        start = Alarm(self)

        def run() -> None:
            start.turn.acquire()
            try:
                function()
            except BaseException as error:  # noqa: BLE001 - the main thread raises it
                assert self._main_alarm
                self._failure = error
                self._main_alarm.turn.release()

        threading.Thread(target=run, daemon=True).start()
        start.ring()

    def sleep(self, seconds: float) -> None:
        self.wait(Alarm(self), seconds)

    def wait(self, alarm: Alarm, timeout: float | None = None) -> None:
        """Let events and other threads run until the alarm rings, or for `timeout`.

        Raises:
            RuntimeError: All threads wait, and no event is left.
        """
        cpu_before = _thread_cpu_seconds()
        if timeout is not None:
            self.call_later(timeout, alarm.ring)
        if threading.current_thread() is threading.main_thread():
            self._main_alarm = alarm
        while not self._resumed:
            if not self._events:
                raise RuntimeError("deadlock in virtual time: all threads wait, and no event is left")
            self.now, _, action = heapq.heappop(self._events)
            action()
        self._resumed.pop(0).turn.release()
        alarm.turn.acquire()
        self._thread.cpu_seconds_in_waits += _thread_cpu_seconds() - cpu_before
        if self._failure:
            raise self._failure

    def resume(self, alarm: Alarm) -> None:
        """Queue the thread that waits for `alarm` to run again. Only `Alarm` may call this method."""
        self._resumed.append(alarm)
