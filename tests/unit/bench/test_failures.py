"""The failure comparison damages the right byte, counts what a client returns, and reports it truthfully."""

from __future__ import annotations

import mmap
import os
from collections.abc import Callable
from pathlib import Path

import pytest

from bench.failures import report
from bench.failures.clients.base import PrefixCache
from bench.failures.damage import file_extent, flip_values, memory_extents
from bench.failures.report import AFTER, DURING, FLIP, FULL, HANG, NEW, STALL, WRONG
from bench.failures.worker import Worker
from bench.failures.workload import (
    BLOCKS,
    CONVERSATION_BYTES,
    CONVERSATIONS,
    Outcome,
    block_value,
    count_wrong_bytes,
    hit_percent,
    select_evenly,
)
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


def test_every_node_gets_the_same_share_of_a_skewed_placement() -> None:
    locations = dict(enumerate("aabc" * (CONVERSATIONS // 3)))
    selected = select_evenly(locations, 3)
    assert selected
    assert "".join(locations[each] for each in selected) == "abc" * (CONVERSATIONS // 3)
    assert select_evenly(locations, 4) is None
    locations.popitem()
    assert select_evenly(locations, 3) is None


class DictCache(PrefixCache):
    def __init__(self) -> None:
        self.memory = memoryview(bytearray(8 * CONVERSATION_BYTES))
        self.values: dict[bytes, bytes] = {}
        self.failed_reads = 0

    def load(self, keys: list[bytes], slot: int, after_lookup: Callable[[], None]) -> int:
        found = keys[0] in self.values
        after_lookup()
        if keys[0] not in self.values:
            self.failed_reads += found
            return 0
        for key, buffer in zip(keys, self.buffers(slot), strict=True):
            buffer[:] = self.values[key]
        return len(keys)

    def store(self, keys: list[bytes], slot: int) -> bool:
        self.values.update(zip(keys, map(bytes, self.buffers(slot)), strict=True))
        return True


def test_a_fault_falls_between_lookup_and_read_and_the_miss_is_stored_again() -> None:
    cache = DictCache()
    worker = Worker(cache)
    worker.run("store", [0], 0)
    worker.start_traffic([1], 3600)
    worker.hold([0])
    cache.values.clear()
    worker.release()
    assert hit_percent(worker.stop_traffic()) == 0
    assert cache.failed_reads == 1
    [outcome] = worker.run("load", [0], 0)
    assert (outcome.blocks, outcome.wrong_bytes) == (BLOCKS, 0)


def test_a_cell_shows_medians_but_hides_no_wrong_byte() -> None:
    result = Result(suite="failures", conditions={"fault_seconds": {}})
    for wrong, hits in [(0, 10), (0, 50), (2, 60)]:
        for unit, value in {WRONG: wrong, STALL: 0, DURING: hits}.items():
            result.add(FLIP, "cache", unit, value)
    assert "| **2 wrong bytes**, 50 % hits |" in report.summary(result)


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
