"""Records that strangers cause: once a minute for each of them, and bounded however many there are."""

from __future__ import annotations

from controlplane.cluster.security.authorization import (
    LOG_INTERVAL_SECONDS,
    MAX_LOG_KEYS,
    LogRateLimiter,
    repeat_field,
)
from tests.support.manual_clock import ManualClock


def test_one_record_a_minute_says_how_many_it_stands_for() -> None:
    clock = ManualClock()
    limit = LogRateLimiter(clock)
    assert [limit.admit("a") for _ in range(5)] == [0, None, None, None, None]
    assert limit.admit("b") == 0, "another's record is not held back"
    clock.now += LOG_INTERVAL_SECONDS - 0.1
    assert limit.admit("a") is None
    clock.now += 0.1
    assert [limit.admit("a"), limit.admit("a")] == [5, None]
    clock.now += LOG_INTERVAL_SECONDS
    assert limit.admit("a") == 1
    assert repeat_field(0) == {}
    assert repeat_field(5) == {"repeated": 5}


def test_however_many_names_come_the_records_and_the_memory_are_bounded() -> None:
    clock = ManualClock()
    limit = LogRateLimiter(clock)
    admitted = sum(limit.admit(("stranger", number)) is not None for number in range(10_000))
    assert admitted == MAX_LOG_KEYS + 1
    assert len(limit._last) == MAX_LOG_KEYS + 1
    clock.now += LOG_INTERVAL_SECONDS
    assert limit.admit("someone new") == 0, "those of the minute before have made room"
    assert limit.admit(("stranger", 3)) == 0
    assert len(limit._last) <= MAX_LOG_KEYS + 1
