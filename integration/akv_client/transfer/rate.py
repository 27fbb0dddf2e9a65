"""Measures the bandwidth that one process gets from a card, and sizes the window of bytes in flight.

Samples are delivery rates, as in draft-cheng-iccrg-delivery-rate-estimation. They reflect the card's other
users too, so gateways need no agreement. There is no I/O and no clock here; times are in seconds.
"""

from __future__ import annotations

import math
import statistics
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
_SAMPLES = 7
# On a very slow link, collecting `_SAMPLES` would take seconds.
_SLOW_SAMPLES = 3
_SLOW_SECONDS = 0.75
# A probe idles the link for two latencies, so it must be rare in terms of both.
_PROBE_SECONDS = 2.0
_PROBE_LATENCIES = 25


class Rate(NamedTuple):
    """The bandwidth that a saturated card gave this process, and the time of its measurement."""

    bytes_per_second: float
    measured_at: float


class RateEstimator:
    """Bandwidth estimate and window for one direction of one card.

    Args:
        timeout: The seconds within which a batch must finish.

    Attributes:
        window: The bytes to keep in flight.
        rate: The latest measurement, or None unless the card has been the bottleneck.
        needs_probe: Send one small batch alone, to tell the card's latency from the delay of our own queue.
    """

    def __init__(self, timeout: float) -> None:
        self.window = MIN_WINDOW
        self.rate: Rate | None = None
        self.needs_probe = False
        self._timeout = timeout
        self._samples: deque[float] = deque(maxlen=_SAMPLES)
        self._sampled_at = -math.inf
        self._latency = math.inf
        self._probed_at = -math.inf

    def restart(self, now: float) -> None:
        """Begin again with a small window after a pause, in which others may have begun to use the card."""
        self.window = MIN_WINDOW
        self._samples.clear()
        self.record_probe(math.inf, now)

    def record_probe(self, seconds: float, now: float) -> None:
        """Note the duration of the batch that `needs_probe` asked for."""
        self.needs_probe = False
        self._latency = seconds
        self._probed_at = now

    def record(self, delivered: int, seconds: float, *, backlogged: bool, now: float) -> None:
        """Take a sample from a finished batch.

        Args:
            delivered: The bytes of all batches that finished while it was in flight, including its own.
            seconds: The time that they took.
            backlogged: More bytes were waiting for the card. Otherwise the sample may only show its latency.
            now: The current time.
        """
        self._latency = min(self._latency, seconds)
        sample = delivered / seconds
        target = self._target_delay()
        window = MIN_WINDOW + int(min(sample * target, delivered * _GROWTH_PER_ROUND))
        # On a very slow link, even `MIN_WINDOW` is more than arrives within the timeout.
        window = min(window, MIN_WINDOW // 8 + int(sample * self._timeout / 2))
        self.window = min(MAX_WINDOW, window if seconds >= target else max(window, self.window))
        probe_interval = max(_PROBE_SECONDS, _PROBE_LATENCIES * self._latency)
        if seconds >= target and now - self._probed_at > probe_interval:
            self.needs_probe = True

        queued = seconds >= (self._latency + target) / 2
        is_saturated = backlogged and (queued or delivered >= MAX_WINDOW / 2)
        if is_saturated and delivered:
            self._add_sample(sample, seconds, now)
        elif delivered >= MIN_WINDOW:  # The card is at least this fast, which may refute what is known.
            if self._samples and sample > 2 * min(self._samples):
                self._samples.clear()
            if self.rate and sample > 2 * self.rate.bytes_per_second:
                self.rate = None

    def _target_delay(self) -> float:
        """Return the time that a batch should take, which must exceed the latency for the link to be full.

        Other gateways' queues look like latency too, so there is a limit. As in Swift (SIGCOMM 2020), it is
        higher for a smaller window, which makes their shares converge.
        """
        limit = self._timeout / 5 * math.pow(MAX_WINDOW / self.window, 1 / 8)
        return max(_TARGET_DELAY, min(2 * self._latency, limit))

    def _add_sample(self, sample: float, seconds: float, now: float) -> None:
        # Batches that end together count once, so a pause of this process, which delays all, decides nothing.
        if self._samples and now - self._sampled_at < seconds / 16:
            self._samples[-1] = max(self._samples[-1], sample)
        else:
            self._samples.append(sample)
            self._sampled_at = now
        if seconds >= _SLOW_SECONDS and len(self._samples) >= _SLOW_SAMPLES:
            self.rate = Rate(statistics.median(list(self._samples)[-_SLOW_SAMPLES:]), now)
        elif len(self._samples) == _SAMPLES:
            self.rate = Rate(sorted(self._samples)[-2], now)
