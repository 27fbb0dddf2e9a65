"""Lets restores take turns in a pool that cannot hold all of them."""

from __future__ import annotations


class PoolAdmission:
    """Decides whether a request that finds the pool full waits, or settles for the prefix that fits.

    It waits only for other restores, which give their room back once they are on the device. Stores may
    hold theirs for as long as a card hangs. Requests are named by id, and the caller supplies the time.

    Args:
        timeout: Seconds that a request may wait in total. Steps in which the engine could not have admitted
            it anyway do not count.

    Attributes:
        restoring: The requests that hold room for a restore. The caller keeps it up to date.
    """

    def __init__(self, timeout: float) -> None:
        self._timeout = timeout
        self._waiting: set[str] = set()
        self._waited: dict[str, float] = {}
        self._step_start: float | None = None
        self.restoring: set[str] = set()

    def report_full(self, request: str) -> None:
        """Note that a chunk of the request is on the cards, but the pool has no room for it."""
        # Two requests that waited while holding room could wait for each other.
        others_hold_room = bool(self.restoring) and request not in self.restoring
        if others_hold_room and self._waited.get(request, 0) < self._timeout:
            self._waiting.add(request)

    def is_waiting(self, request: str) -> bool:
        """Return True if the request must not start its restore in this step."""
        return request in self._waiting

    def end_step(self, now: float) -> None:
        """Charge the step's duration to the requests that waited in it. `now` is in seconds."""
        duration = 0 if self._step_start is None else now - self._step_start
        for request in self._waiting:
            self._waited[request] = self._waited.get(request, 0) + duration
        self._waiting.clear()
        self._step_start = now

    def remove(self, request: str) -> None:
        """Forget a finished request."""
        self.restoring.discard(request)
        self._waiting.discard(request)
        self._waited.pop(request, None)
