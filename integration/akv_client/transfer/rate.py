"""Measures the bandwidth that one process gets from a card, and sizes the window of bytes in flight.

Samples are delivery rates, as in draft-cheng-iccrg-delivery-rate-estimation. They also reflect the load from
the card's other users, so gateways do not need to coordinate. This module does no I/O and reads no clock.
Times are in seconds.
"""

from __future__ import annotations

import math
import statistics
from collections import deque
from typing import NamedTuple

MIN_WINDOW = 512 << 10
# 512 MiB keep a 400 Gbit/s link busy while this thread waits for the GIL for two of Python's 5 ms thread
# switch intervals.
MAX_WINDOW = 512 << 20
FRESH_SECONDS = 1.0
"""After a card has been idle for this long, its window and samples are stale, and the estimator restarts."""

RATE_CHANGE = 2
"""A card's rate counts as changed if it rises or falls by more than this factor."""

# Only loads measure a card, so a rate must expire, or a card that was once too slow for any load would never
# be measured again. Each new measurement delays a hit, so the lifetime grows while the rate stays the same.
_MIN_LIFETIME = 5.0
_MAX_LIFETIME = 60.0
# The window is sized to take this many seconds to transfer, which bounds the wait of a new or cancelled
# transfer.
_TARGET_DELAY = 0.125
_GROWTH_PER_ROUND_TRIP = 4
_SAMPLES = 7
# If a batch takes `_SLOW_SECONDS` or more, fewer samples are used, because collecting `_SAMPLES` would take
# several seconds.
_SLOW_SAMPLES = 3
_SLOW_SECONDS = 0.75
# Measuring the latency leaves the link idle for two round trips. So the interval between measurements has a
# minimum in seconds, and a minimum as a multiple of the latency.
_REMEASURE_SECONDS = 2.0
_REMEASURE_LATENCIES = 25


class Rate(NamedTuple):
    """The bandwidth that a saturated card gave this process, with the measurement's time and lifetime."""

    bytes_per_second: float
    measured_at: float
    lifetime: float = _MIN_LIFETIME

    @property
    def expires_at(self) -> float:
        return self.measured_at + self.lifetime


class RateEstimator:
    """Bandwidth estimate and window for one direction of one card.

    Args:
        timeout: The seconds within which a batch must finish.

    Attributes:
        window: The bytes to keep in flight.
        rate: The latest measurement, or None unless the card has been the bottleneck.
        needs_latency: True if the caller should send one small batch alone, to measure the card's latency
            without this process's own queueing delay.
    """

    def __init__(self, timeout: float) -> None:
        self.window = MIN_WINDOW
        self.rate: Rate | None = None
        self.needs_latency = False
        self._timeout = timeout
        self._first_rate = Rate(0, -math.inf)  # The first measurement since the rate last changed.
        self._samples: deque[float] = deque(maxlen=_SAMPLES)
        self._sampled_at = -math.inf
        self._latency = math.inf
        self._latency_measured_at = -math.inf

    def restart(self, now: float) -> None:
        """Reset the window and samples after an idle period, in which the card's load may have changed."""
        self.window = MIN_WINDOW
        self._samples.clear()
        self.record_latency(math.inf, now)

    def record_latency(self, seconds: float, now: float) -> None:
        """Record the duration of the batch that was sent alone to measure the latency."""
        self.needs_latency = False
        self._latency = seconds
        self._latency_measured_at = now

    def record(self, delivered: int, seconds: float, *, backlogged: bool, now: float) -> None:
        """Take a sample from a finished batch.

        Args:
            delivered: The bytes of this batch and of all batches that completed while it was in flight.
            seconds: The time taken to deliver those bytes.
            backlogged: More bytes were waiting for the card. If False, the sample may reflect only the card's
                latency, and not its bandwidth.
            now: The current time.
        """
        self._latency = min(self._latency, seconds)
        sample = delivered / seconds
        target = self._target_delay()
        window = MIN_WINDOW + int(min(sample * target, delivered * _GROWTH_PER_ROUND_TRIP))
        # Limit the window by the timeout, because a very slow link cannot deliver even `MIN_WINDOW` in time.
        window = min(window, MIN_WINDOW // 8 + int(sample * self._timeout / 2))
        self.window = min(MAX_WINDOW, window if seconds >= target else max(window, self.window))
        remeasure_interval = max(_REMEASURE_SECONDS, _REMEASURE_LATENCIES * self._latency)
        if seconds >= target and now - self._latency_measured_at > remeasure_interval:
            self.needs_latency = True

        queued = seconds >= (self._latency + target) / 2
        is_saturated = backlogged and (queued or delivered >= MAX_WINDOW / 2)
        if is_saturated and delivered:
            self._add_sample(sample, seconds, now)
        elif delivered >= MIN_WINDOW:
            # The card was not saturated, so it is at least as fast as the sample. Discard far lower
            # estimates.
            if self._samples and sample > RATE_CHANGE * min(self._samples):
                self._samples.clear()
            if self.rate and sample > RATE_CHANGE * self.rate.bytes_per_second:
                self.rate = None

    def _target_delay(self) -> float:
        """Return the time that a batch should take, which must exceed the latency for the link to be full.

        Queueing caused by other gateways also appears as latency, so the target is capped. As in Swift
        (SIGCOMM 2020), the cap is higher for a smaller window, which makes the gateways' shares converge.
        """
        limit = self._timeout / 5 * math.pow(MAX_WINDOW / self.window, 1 / 8)
        return max(_TARGET_DELAY, min(2 * self._latency, limit))

    def _add_sample(self, sample: float, seconds: float, now: float) -> None:
        # Batches that complete together count as one sample. A suspension of this process delays all batches
        # in flight, and would otherwise produce enough low samples to lower the rate.
        if self._samples and now - self._sampled_at < seconds / 16:
            self._samples[-1] = max(self._samples[-1], sample)
        else:
            self._samples.append(sample)
            self._sampled_at = now
        if seconds >= _SLOW_SECONDS and len(self._samples) >= _SLOW_SAMPLES:
            self._set_rate(statistics.median(list(self._samples)[-_SLOW_SAMPLES:]), now)
        elif len(self._samples) == _SAMPLES:
            self._set_rate(sorted(self._samples)[-2], now)

    def _set_rate(self, bytes_per_second: float, now: float) -> None:
        previous = self.rate
        first = self._first_rate
        is_steady = 1 / RATE_CHANGE <= first.bytes_per_second / bytes_per_second <= RATE_CHANGE
        # After a long time without loads, an equal rate may belong to another short slowdown.
        if not previous or not is_steady or now > previous.expires_at + _MAX_LIFETIME:
            self._first_rate = Rate(bytes_per_second, now)
            lifetime = _MIN_LIFETIME
        elif now > previous.expires_at:
            lifetime = min(2 * (now - first.measured_at), _MAX_LIFETIME)
        else:
            lifetime = previous.lifetime
        self.rate = Rate(bytes_per_second, now, lifetime)
