"""Drive writes per day and their alarm, in virtual time."""

from __future__ import annotations

from pathlib import Path

import pytest

from akv.v1 import cluster_pb2 as pb
from controlplane.health.identify import DriveWrites, SubsystemIdentity
from controlplane.health.wear import WearMonitor
from controlplane.model.wear import DAY_SECONDS, SAMPLE_SECONDS

CAPACITY = 4 << 40


def identity(writes: DriveWrites | None, used: int = CAPACITY) -> SubsystemIdentity:
    return SubsystemIdentity("A", "nqn", True, (), CAPACITY, used, writes=writes)


class WatchedCard:
    """A new software card with an amplification of 1.25, and its monitor."""

    def __init__(self, directory: Path, rating: float = 3) -> None:
        self.monitor = WearMonitor(directory)
        self.rating = rating
        self.now = 1e9
        self.used = 0
        self.ever_alarmed = False
        self.restart()

    def restart(self) -> None:
        self.written = 0
        self.uptime = 0.0

    def write(self, dwpd: float, hours: float, step: float = SAMPLE_SECONDS) -> pb.CardWear:
        for _ in range(round(hours * 3600 / step)):
            written = round(dwpd * CAPACITY * step / DAY_SECONDS)
            self.now += step
            self.uptime += step
            self.written += written
            self.used = min(self.used + written, CAPACITY)
            writes = DriveWrites(self.written, self.written * 4 // 5, self.uptime, self.rating)
            wear = self.monitor.record(identity(writes, self.used), self.now)
            self.ever_alarmed |= bool(self.alarms())
        assert wear is not None
        return wear

    def alarms(self) -> list[str]:
        return [alarm.name for alarm in self.monitor.alarms(["A"], self.now)]


@pytest.mark.parametrize(
    ("rating", "phases"),
    [
        pytest.param(0.5, [(8, 3), (0.4, 24)], id="first fill"),
        pytest.param(3, [(1, 2), (500, 0.5), (1, 24)], id="burst"),
        pytest.param(3, [(7, 8), (0.5, 16)] * 2, id="busy days and quiet nights"),
    ],
)
def test_passing_load_raises_no_alarm(
    tmp_path: Path, rating: float, phases: list[tuple[float, float]]
) -> None:
    card = WatchedCard(tmp_path, rating)
    for dwpd, hours in phases:
        card.write(dwpd, hours)
    assert not card.ever_alarmed


@pytest.mark.parametrize(("dwpd", "hours"), [(3.2, 32), (22.5, 5), (1000, 1)])
def test_alarm_stands_until_the_writes_fall(tmp_path: Path, dwpd: float, hours: float) -> None:
    card = WatchedCard(tmp_path)
    assert card.write(dwpd, hours).dwpd == pytest.approx(dwpd)
    assert card.alarms() == ["card-wear"]
    assert not list(card.monitor.alarms(["another"], card.now))
    assert card.write(2, 24).dwpd == pytest.approx(2)
    assert not card.alarms()


def test_history_survives_restarts_and_a_corrected_rating_applies_at_once(tmp_path: Path) -> None:
    card = WatchedCard(tmp_path)
    for _ in range(4):
        wear = card.write(10, 3)
        card.restart()
        card.monitor.save(card.now)
        card.monitor = WearMonitor(tmp_path)
    assert (wear.dwpd, wear.amplification, wear.window_seconds) == pytest.approx((10, 1.25, 12 * 3600))
    assert card.alarms()
    assert not list(card.monitor.alarms(["A"], card.now + DAY_SECONDS))
    card.rating = 12
    assert not card.write(10, 0.1).above_rating


@pytest.mark.parametrize(
    ("drive_bytes", "dwpd", "alarms"), [(2 * 10**12, 0.107, 0), (64 << 30, 3.125, 1), (0, None, 0)]
)
def test_wear_of_a_file_is_judged_against_its_drive(
    tmp_path: Path, drive_bytes: int, dwpd: float | None, alarms: int
) -> None:
    """The card writes 200 GiB a day into a file of 64 GiB."""
    monitor = WearMonitor(tmp_path)
    for uptime in range(300, 2 * 86400, 300):
        written = (200 << 30) * uptime // 86400
        writes = DriveWrites(written, written, uptime, 3, drive_bytes=drive_bytes)
        card = SubsystemIdentity("A", "nqn", True, (), 64 << 30, min(written, 64 << 30), writes=writes)
        wear = monitor.record(card, uptime)
    assert wear is not None
    assert wear.written_bytes == pytest.approx(200 << 30)
    assert (round(wear.dwpd, 3) if wear.HasField("dwpd") else None) == dwpd
    assert len(list(monitor.alarms(["A"], uptime))) == alarms


def test_frequent_readings_are_thinned(tmp_path: Path) -> None:
    card = WatchedCard(tmp_path)
    assert card.write(2, 1, step=2).dwpd == pytest.approx(2)
    card.monitor.save(card.now)
    assert (tmp_path / "wear.json").stat().st_size < 2000


@pytest.mark.parametrize("hours", [-1000, -1, 1, 1000])
def test_a_step_of_the_clock_raises_no_alarm(tmp_path: Path, hours: float) -> None:
    card = WatchedCard(tmp_path)
    card.write(2.9, 24)
    card.now += hours * 3600
    assert card.write(2.9, 25).dwpd == pytest.approx(2.9)
    assert not card.ever_alarmed


@pytest.mark.parametrize("content", ["", "[]", '{"A": {}}'])
def test_damaged_file_is_discarded(tmp_path: Path, content: str) -> None:
    (tmp_path / "wear.json").write_text(content)
    assert WatchedCard(tmp_path).write(2, 1).dwpd == pytest.approx(2)


def test_hardware_card_is_measured_from_its_first_reading(tmp_path: Path) -> None:
    monitor = WearMonitor(tmp_path, default_dwpd=1)
    assert monitor.record(identity(None), 0) is None
    assert monitor.record(identity(DriveWrites(900 * CAPACITY)), 0) == pb.CardWear(rated_dwpd=1)
    assert monitor.record(identity(DriveWrites(901 * CAPACITY)), 3600) == pb.CardWear(
        rated_dwpd=1, dwpd=24, window_seconds=3600, written_bytes=CAPACITY
    )
    assert monitor.record(identity(DriveWrites(800 * CAPACITY)), 7200) == pb.CardWear(rated_dwpd=1)


def test_a_card_that_lost_drives_is_not_blamed_for_their_writes(tmp_path: Path) -> None:
    card = WatchedCard(tmp_path)
    card.write(2.5, 30)
    smaller = SubsystemIdentity("A", "nqn", True, (), CAPACITY // 2, 0, writes=DriveWrites(0, 0, 10, 3))
    wear = card.monitor.record(smaller, card.now + 70)
    assert wear is not None
    assert (wear.dwpd, card.alarms()) == (0, [])
