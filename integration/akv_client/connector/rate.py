"""Measures the bandwidth that one process gets from a card, and sizes the window of bytes in flight.

Samples are delivery rates, as in draft-cheng-iccrg-delivery-rate-estimation. They reflect the card's other
users too, so gateways need no agreement. There is no I/O and no clock here; times are in seconds.
"""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

MIN_WINDOW = 512 << 10
# 512 MiB keep a 400 Gbit/s link busy for two of Python's 5 ms thread switch intervals.
MAX_WINDOW = 512 << 20
FRESH_SECONDS = 1.0
"""The age up to which a measurement describes the present."""

# The window holds this much of the link's time. It is the most that a new or cancelled transfer waits.
_TARGET_DELAY = 0.125
_GROWTH_PER_ROUND = 4
# More than a window's batches, so that a pause of this process, which delays them all, decides nothing.
_SAMPLES = 7


class Rate(NamedTuple):
    """The bandwidth that a saturated card gave this process, and the time of its measurement."""

    bytes_per_second: float
    measured_at: float


class RateEstimator:
    """One direction of one card.

    Attributes:
        window: The bytes to keep in flight.
        rate: None unless the card has been the bottleneck.
    """

    def __init__(self) -> None:
        self.window = MIN_WINDOW
        self.rate: Rate | None = None
        self._samples: deque[float] = deque(maxlen=_SAMPLES)

    def restart(self) -> None:
        """Begin again with a small window after a pause, in which others may have begun to use the card."""
        self.window = MIN_WINDOW
        self._samples.clear()

    def record(self, delivered: int, seconds: float, *, backlogged: bool, now: float) -> None:
        """Take a sample from a finished batch.

        Args:
            delivered: The bytes of all batches that finished while it was in flight, including its own.
            seconds: The time that they took.
            backlogged: More bytes were waiting for the card. Otherwise the sample may only show its latency.
            now: The current time.
        """
        sample = delivered / seconds
        window = MIN_WINDOW + int(min(sample * _TARGET_DELAY, delivered * _GROWTH_PER_ROUND))
        queued = seconds >= _TARGET_DELAY
        self.window = min(MAX_WINDOW, window if queued else max(window, self.window))

        if backlogged and delivered and (queued or delivered >= MAX_WINDOW):
            self._samples.append(sample)
            if len(self._samples) == _SAMPLES:
                self.rate = Rate(sorted(self._samples)[-2], now)
        elif delivered >= MIN_WINDOW:  # The card is at least this fast, which may refute what is known.
            if self._samples and sample > 2 * min(self._samples):
                self._samples.clear()
            if self.rate and sample > 2 * self.rate.bytes_per_second:
                self.rate = None
