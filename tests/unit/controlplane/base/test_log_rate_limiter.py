"""Rate limiting of audit log entries."""

from __future__ import annotations

from controlplane.base.logging import (
    LOG_INTERVAL_SECONDS,
    MAX_LOG_KEYS,
    LogRateLimiter,
    repeat_field,
)
from tests.support.manual_clock import ManualClock


def test_one_entry_per_interval_with_a_suppressed_count() -> None:
    clock = ManualClock()
    limit = LogRateLimiter(clock)
    assert [limit.admit("a") for _ in range(5)] == [0, None, None, None, None]
    assert limit.admit("b") == 0, "keys are limited independently"
    clock.now += LOG_INTERVAL_SECONDS - 0.1
    assert limit.admit("a") is None
    clock.now += 0.1
    assert [limit.admit("a"), limit.admit("a")] == [5, None]
    clock.now += LOG_INTERVAL_SECONDS
    assert limit.admit("a") == 1
    assert repeat_field(0) == {}
    assert repeat_field(5) == {"repeated": 5}


def test_entries_and_memory_are_bounded_for_any_number_of_keys() -> None:
    clock = ManualClock()
    limit = LogRateLimiter(clock)
    admitted = sum(limit.admit(("outsider", number)) is not None for number in range(10_000))
    assert admitted == MAX_LOG_KEYS + 1
    assert len(limit._windows) == MAX_LOG_KEYS + 1
    clock.now += LOG_INTERVAL_SECONDS
    assert limit.admit("someone new") == 0, "expired keys were evicted"
    assert limit.admit(("outsider", 3)) == 0
    assert len(limit._windows) <= MAX_LOG_KEYS + 1
