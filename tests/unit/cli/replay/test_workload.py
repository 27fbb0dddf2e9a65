"""Workloads from both trace formats, and generated agents."""

from __future__ import annotations

import statistics
import tracemalloc
from pathlib import Path

import pytest

from akv.cli.replay.synthetic_agents import generate_agents
from akv.cli.replay.trace import LOCAL_IDS, TraceError, block_key
from akv.cli.replay.workload import Workload, read_workload
from akv.cli.sizing.curve import UNLIMITED, compute_curve
from akv.cli.sizing.layout import Layout
from tests.support.akv_command import write_conversations, write_trace
from tests.support.traces import each_trace


def unlimited_hit_ratio(workload: Workload) -> float:
    [totals] = compute_curve(workload.requests, workload.block_tokens, Layout(64, 1, 1), [UNLIMITED])
    return totals.read_chunks / (totals.read_chunks + totals.written_chunks)


def test_consecutive_ids_become_ranges(tmp_path: Path) -> None:
    [request] = read_workload(write_trace(tmp_path / "trace", [[0, 7, 8, 9, 3]])).requests
    assert request.ranges == (range(1), range(7, 10), range(3, 4))
    assert request.block_ids == [0, 7, 8, 9, 3]


def test_signed_and_unsigned_hashes_stay_distinct(tmp_path: Path) -> None:
    hashes = [-(1 << 63), -1, 0, (1 << 63) - 1, 1 << 63, (1 << 64) - 1]
    rows = read_workload(write_trace(tmp_path / "rows", [[each] for each in hashes] * 2))
    turns = [(0.0, [[each, each + 1]]) for each in hashes] * 2
    conversations = read_workload(write_conversations(tmp_path / "conversations", turns, turns))
    for workload in (rows, conversations):
        keys = {block_key(each) for request in workload.requests for each in request.block_ids}
        assert len(keys) == len(workload.requests) / 2
        assert unlimited_hit_ratio(workload) == 0.5


def test_a_conversation_starts_when_another_ends(tmp_path: Path) -> None:
    conversations = ([(0.0, [[0, 1]]), (end, [[0, 2]])] for end in (100.0, 10.0, 30.0))
    write_conversations(tmp_path / "conversations.jsonl", *conversations)
    workload = read_workload(tmp_path, concurrency=2)
    assert [request.ranges[0].start // LOCAL_IDS for request in workload.requests] == [1, 2, 2, 3, 3, 1]
    assert (workload.seconds, workload.conversations, workload.concurrency) == (70, 3, 2)
    assert read_workload(tmp_path, concurrency=2, limit=3).requests == workload.requests[:3]


def test_times_of_a_conversation_may_start_anywhere(tmp_path: Path) -> None:
    def workload(origin: float) -> Workload:
        conversations = ([(origin, [[0, 1]]), (origin + end, [[0, 2]])] for end in (100.0, 2.5, 30.0))
        return read_workload(write_conversations(tmp_path / "trace", *conversations), concurrency=2)

    assert workload(1_750_000_000.0) == workload(0.0)


@pytest.mark.parametrize(
    ("turn", "reason"),
    [
        ('"t": -1, "input_length": 64, "hash_ranges": [[0, 1]]', "greater than or equal to 0"),
        ('"t": 0, "input_length": 64, "hash_ranges": [[1, 1]]', "does not end after its start"),
        ('"t": 0, "input_length": 64, "hash_ranges": [[0, 4000000000]]', "fills only 1"),
        ('"t": 0, "input_length": 1000000000, "hash_ranges": [[0, 1]]', "less than or equal"),
    ],
)
def test_error_names_the_file_and_line(tmp_path: Path, turn: str, reason: str) -> None:
    path = write_conversations(tmp_path / "trace", [(0.0, [[0, 1]])])
    path.write_text(path.read_text() + '{"requests": [{' + turn + "}]}")
    with pytest.raises(TraceError, match=f"trace:2: .*{reason}"):
        read_workload(path)


def test_memory_does_not_grow_with_the_length_of_prompts(tmp_path: Path) -> None:
    path = write_conversations(tmp_path / "trace", [(0.0, [[0, 200_000]])] * 100)
    tracemalloc.start()
    try:
        assert unlimited_hit_ratio(read_workload(path)) == 0.99
        assert tracemalloc.get_traced_memory()[1] < 4 << 20
    finally:
        tracemalloc.stop()


@each_trace("agentic")
def test_agents_have_the_statistics_of_the_agentic_trace(trace: Path | None) -> None:
    if trace:
        workload = read_workload(trace)
        assert (workload.conversations, len(workload.requests)) == (355, 24_015)
    else:
        workload = Workload.from_conversations(generate_agents(), 64)
    assert len(workload.requests) == pytest.approx(24_015, rel=0.1)
    assert statistics.median(r.tokens for r in workload.requests) == pytest.approx(106_546, rel=0.1)
    assert len(workload.requests) / workload.seconds == pytest.approx(0.45, rel=0.2)
    assert unlimited_hit_ratio(workload) == pytest.approx(0.963, abs=0.0005 if trace else 0.01)
