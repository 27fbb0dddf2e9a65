"""Turns readings of a card's write counters into drive writes per day (DWPD), and judges them."""

from __future__ import annotations

from dataclasses import dataclass, field
from itertools import pairwise

DAY_SECONDS = 86400.0
SAMPLE_SECONDS = 300.0
# Writes that exceed the rating for less time than this in a day are a burst.
SUSTAINED_SECONDS = 3600.0


@dataclass(frozen=True, slots=True)
class Reading:
    """A card's counters. A software card starts them at 0.

    Attributes:
        rated_dwpd: The drive's rated endurance, in drive writes per day.
        written_bytes: Bytes written to the drive.
        stored_bytes: Bytes that gateways have stored. Only a software card reports it.
        uptime_seconds: The age of the counters. Only a software card reports it.
    """

    capacity_bytes: int
    used_bytes: int
    rated_dwpd: float
    written_bytes: int
    stored_bytes: int = 0
    uptime_seconds: float = 0.0


@dataclass(frozen=True, slots=True)
class Sample:
    """The fill at a Unix time, and byte totals that continue across the card's restarts."""

    time: float
    used: int
    written: int
    stored: int


@dataclass(frozen=True, slots=True)
class Wear:
    """The fields are those of `CardWear` in cluster.proto."""

    rated_dwpd: float
    dwpd: float | None = None
    window_seconds: float = 0.0
    written_bytes: int = 0
    amplification: float | None = None
    above_rating: bool = False


@dataclass(slots=True)
class WearHistory:
    """One card's last day. Times are Unix seconds, because a history outlives reboots."""

    latest: Reading
    samples: list[Sample] = field(default_factory=list)

    def record(self, reading: Reading, now: float) -> None:
        """Add a reading. However often this is called, one sample per SAMPLE_SECONDS is kept."""
        previous = self.latest
        self.latest = reading
        if reading.capacity_bytes < previous.capacity_bytes:
            self.samples = []  # the earlier writes also went to drives that the card has lost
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
            self.samples = []  # it is unknown when the counter was 0
        self.samples = self.window(now)
        if len(self.samples) > 1 and self.samples[-1].time - self.samples[-2].time < SAMPLE_SECONDS:
            self.samples.pop()
        self.samples.append(Sample(now, reading.used_bytes, written, stored))

    def window(self, now: float) -> list[Sample]:
        """Return the samples of the last day, without those that a corrected clock left in the future."""
        return [sample for sample in self.samples if now - DAY_SECONDS <= sample.time <= now]

    def wear(self, now: float) -> Wear:
        """Return the means over the last day, or over the part of it that was observed.

        Returns:
            Only the rating, with `dwpd` None, until two samples of different times exist.
        """
        samples = self.window(now)
        if not samples or samples[0].time == samples[-1].time:
            return Wear(self.latest.rated_dwpd)
        first = samples[0]
        last = samples[-1]
        written = last.written - first.written
        stored = last.stored - first.stored
        return Wear(
            rated_dwpd=self.latest.rated_dwpd,
            dwpd=self._dwpd(first, last),
            window_seconds=last.time - first.time,
            written_bytes=written,
            amplification=written / stored if stored else None,
            above_rating=self._stays_above_rating(samples),
        )

    def _stays_above_rating(self, samples: list[Sample]) -> bool:
        """Require a whole day's allowance even of a shorter window, which may hold only the busy hours."""
        rating = self.latest.rated_dwpd
        first_fill = max(samples[-1].used - samples[0].used, 0)
        rewritten = samples[-1].written - samples[0].written - first_fill
        # A gap in the samples may hide a burst, so it counts no more than a late sample does.
        seconds_above = sum(
            min(end.time - start.time, 2 * SAMPLE_SECONDS)
            for start, end in pairwise(samples)
            if end.time > start.time and self._dwpd(start, end) > rating
        )
        return rewritten > rating * self.latest.capacity_bytes and seconds_above >= SUSTAINED_SECONDS

    def _dwpd(self, start: Sample, end: Sample) -> float:
        drive_writes = (end.written - start.written) / self.latest.capacity_bytes
        return drive_writes * DAY_SECONDS / (end.time - start.time)


def _continues(previous: Reading, reading: Reading) -> bool:
    return (
        reading.uptime_seconds >= previous.uptime_seconds
        and reading.written_bytes >= previous.written_bytes
        and reading.stored_bytes >= previous.stored_bytes
    )
