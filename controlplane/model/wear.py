"""Computes drive writes per day (DWPD) from a card's counters, and compares the rate with the rating."""

from __future__ import annotations

from dataclasses import dataclass, field
from itertools import pairwise

DAY_SECONDS = 86400.0
SAMPLE_SECONDS = 300.0
# `Wear.above_rating` requires the write rate to exceed the rated endurance for this long within a day. A
# shorter excess is ignored as a burst.
SUSTAINED_SECONDS = 3600.0


@dataclass(frozen=True, slots=True)
class Reading:
    """A card's write counters. A software card resets its counters to 0 when it starts.

    Attributes:
        drive_bytes: The size of the whole drives, of which the card may use only a part, or 0 if unknown.
        rated_dwpd: The drive's rated endurance, in drive writes per day.
        written_bytes: Bytes written to the drive.
        stored_bytes: Bytes that gateways have stored (software cards only).
        uptime_seconds: Time since the counters were reset (software cards only).
    """

    capacity_bytes: int
    used_bytes: int
    drive_bytes: int = field(default=0, kw_only=True)  # The earliest saved histories lack this field.
    rated_dwpd: float
    written_bytes: int
    stored_bytes: int = 0
    uptime_seconds: float = 0.0


@dataclass(frozen=True, slots=True)
class Sample:
    """A card's used bytes at a Unix time, and its written and stored bytes accumulated across restarts."""

    time: float
    used: int
    written: int
    stored: int


@dataclass(frozen=True, slots=True)
class Wear:
    """A card's write rate and rated endurance. `CardWear` in cluster.proto documents the fields."""

    rated_dwpd: float
    dwpd: float | None = None
    window_seconds: float = 0.0
    written_bytes: int = 0
    amplification: float | None = None
    above_rating: bool = False


@dataclass(slots=True)
class WearHistory:
    """One card's samples from the last day. Times are Unix seconds, because a history survives reboots."""

    latest: Reading
    samples: list[Sample] = field(default_factory=list)

    def record(self, reading: Reading, now: float) -> None:
        """Add a reading. Only one sample per SAMPLE_SECONDS is kept, regardless of the call rate."""
        previous = self.latest
        self.latest = reading
        if reading.capacity_bytes < previous.capacity_bytes:
            self.samples = []  # The card lost a drive, and the earlier samples include writes to that drive.
        written = reading.written_bytes
        stored = reading.stored_bytes
        if self.samples and _continues(previous, reading):
            written += self.samples[-1].written - previous.written_bytes
            stored += self.samples[-1].stored - previous.stored_bytes
        elif self.samples and reading.uptime_seconds:
            written += self.samples[-1].written
            stored += self.samples[-1].stored
        elif reading.uptime_seconds:
            self.samples = [Sample(now - reading.uptime_seconds, used=0, written=0, stored=0)]
        else:
            self.samples = []  # Without an uptime, the counter's start time is unknown, so start from now.
        self.samples = self.window(now)
        if len(self.samples) > 1 and self.samples[-1].time - self.samples[-2].time < SAMPLE_SECONDS:
            self.samples.pop()
        self.samples.append(Sample(now, reading.used_bytes, written, stored))

    def window(self, now: float) -> list[Sample]:
        """Return the last day's samples, excluding any dated after `now` because the clock was set back."""
        return [sample for sample in self.samples if now - DAY_SECONDS <= sample.time <= now]

    def wear(self, now: float) -> Wear:
        """Return the mean write rate and amplification over the observed part of the last day.

        Until two samples with different times exist, the result has only the rating, and `dwpd` is None.
        `dwpd` is also None if the drives are unknown.
        """
        samples = self.window(now)
        if not samples or samples[0].time == samples[-1].time:
            return Wear(self.latest.rated_dwpd)
        first = samples[0]
        last = samples[-1]
        written = last.written - first.written
        stored = last.stored - first.stored
        knows_drives = self.latest.drive_bytes > 0
        return Wear(
            rated_dwpd=self.latest.rated_dwpd,
            dwpd=self._dwpd(first, last) if knows_drives else None,
            window_seconds=last.time - first.time,
            written_bytes=written,
            amplification=written / stored if stored else None,
            above_rating=knows_drives and self._stays_above_rating(samples),
        )

    def _stays_above_rating(self, samples: list[Sample]) -> bool:
        """Return True if the writes exceed the rated endurance both in volume and for `SUSTAINED_SECONDS`.

        The volume excludes writes that fill free space. The volume must exceed a whole day's rating even if
        the samples span less than a day, because a short window may contain only the busy hours.
        """
        rating = self.latest.rated_dwpd
        first_fill = max(samples[-1].used - samples[0].used, 0)
        rewritten = samples[-1].written - samples[0].written - first_fill
        # Cap each interval, because a long gap between two samples may contain only a short burst of writes.
        seconds_above = sum(
            min(end.time - start.time, 2 * SAMPLE_SECONDS)
            for start, end in pairwise(samples)
            if end.time > start.time and self._dwpd(start, end) > rating
        )
        return rewritten > rating * self.latest.drive_bytes and seconds_above >= SUSTAINED_SECONDS

    def _dwpd(self, start: Sample, end: Sample) -> float:
        drive_writes = (end.written - start.written) / self.latest.drive_bytes
        return drive_writes * DAY_SECONDS / (end.time - start.time)


def _continues(previous: Reading, reading: Reading) -> bool:
    return (
        reading.uptime_seconds >= previous.uptime_seconds
        and reading.written_bytes >= previous.written_bytes
        and reading.stored_bytes >= previous.stored_bytes
    )
