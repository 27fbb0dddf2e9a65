"""The failure comparison damages the right byte, counts what a client returns, and reports it truthfully."""

from __future__ import annotations

import mmap
import os
from pathlib import Path

import pytest

from bench.failures import report
from bench.failures.damage import file_extent, flip_values, memory_extents
from bench.failures.report import AFTER, DURING, FLIP, FULL, HANG, NEW, STALL, WRONG
from bench.failures.workload import BLOCKS, Outcome, block_value, count_wrong_bytes, hit_percent
from bench.results import BenchmarkError, Result


def test_one_byte_of_one_copy_is_flipped(tmp_path: Path) -> None:
    value, paths = block_value(b"key"), [tmp_path / "first", tmp_path / "replica"]
    for path in paths:
        path.write_bytes(b"header" + value)
    flip_values([file_extent(path) for path in paths], [value])
    assert [count_wrong_bytes(b"key", path.read_bytes().removeprefix(b"header")) for path in paths] == [1, 0]
    with pytest.raises(BenchmarkError, match="not in storage"):
        flip_values([file_extent(paths[0])], [value])


def test_a_byte_is_flipped_in_the_memory_of_a_process() -> None:
    value, length = block_value(b"key"), 123 * mmap.PAGESIZE
    with mmap.mmap(-1, length) as memory:
        memory.write(value)
        extents = [each for each in memory_extents(os.getpid(), length) if each.length == length]
        flip_values(extents, [value])
        assert count_wrong_bytes(b"key", memory[: len(value)]) == 1


def test_blocks_that_arrive_after_the_fault_are_not_hits_during_it() -> None:
    outcomes = [Outcome(0, 1, BLOCKS // 2), Outcome(0, 11, BLOCKS)]
    assert hit_percent(outcomes, deadline=10) == 25
    assert hit_percent(outcomes) == 75


@pytest.mark.parametrize(
    ("fault", "values", "cell"),
    [
        (FLIP, {WRONG: 0, STALL: 0.01, DURING: 91.7}, "no wrong byte, 92 % hits"),
        (FLIP, {WRONG: 10, STALL: 0.01, DURING: 100}, "**10 wrong bytes**, 100 % hits"),
        (HANG, {WRONG: 0, STALL: 60, DURING: 5, AFTER: 99}, "stalls 60.0 s, 5 → 99 % hits"),
        (
            HANG,
            {WRONG: 0, STALL: 75.1, DURING: 0, AFTER: 100},
            "stalls until the fault ends (75 s), 0 → 100 % hits",
        ),
        (HANG, {WRONG: 3, STALL: 99, DURING: 0, AFTER: 0}, "**3 wrong bytes**, stalls 99.0 s, 0 → 0 % hits"),
        (FULL, {WRONG: 0, STALL: 0.1, DURING: 100, NEW: 0}, "0 % hits on new blocks, 100 % on old"),
    ],
)
def test_cell(fault: str, values: dict[str, float], cell: str) -> None:
    result = Result(suite="failures", conditions={"fault_seconds": {HANG: 75}})
    for unit, value in values.items():
        result.add(fault, "cache", unit, value)
    result.add("another fault", "other", WRONG, 0)
    result.add("another fault", "other", STALL, 0)
    result.add("another fault", "other", DURING, 0)
    assert f"| {cell} | not applicable |" in report.summary(result)
