"""An injectable clock for tests."""

from __future__ import annotations


class ManualClock:
    """Replacement for `time.monotonic`. Advance it by setting `now`."""

    def __init__(self, now: float = 1000.0) -> None:
        self.now = now

    def __call__(self) -> float:
        return self.now
