"""Reading and generating traces."""

from __future__ import annotations

import gzip
import json
import statistics
import subprocess
from collections.abc import Callable
from itertools import islice, pairwise
from pathlib import Path

import pytest

from akv.cli.replay.replayer import unlimited_cache_hits
from akv.cli.replay.synthetic import TraceGenerator, load_prompts
from akv.cli.replay.trace import TraceError
from akv.cli.replay.workload import read_workload
from tests.support.saved_files import each_way_to_save
from tests.support.traces import each_trace


def line(**overrides: object) -> str:
    return json.dumps(
        {"timestamp": 0, "input_length": 1100, "output_length": 5, "hash_ids": [0, 1, 2]} | overrides
    )


@pytest.mark.parametrize(
    ("bad_line", "reason"),
    [
        ("{", "Invalid JSON: EOF while parsing an object at column 1"),
        ("[]", "object"),
        pytest.param("[" * 100_000, "recursion", id="deeply nested"),
        ("\x1b\xff", "not UTF-8"),
        (line(timestamp=-1), "timestamp"),
        (line(timestamp=1_799_400_000.5), "Unix time in seconds"),
        (line(timestamp=1_799_400_000_000_000), "write the arrival time in milliseconds"),
        (line(timestamp=1e-320), "not a plausible time"),
        (line(timestamp=True), "timestamp"),
        (line(input_length="7"), "input_length"),
        (line(output_length=None), "output_length"),
        (line(hash_ids=[]), "hash_ids"),
        (line(hash_ids=[1, "x"]), "hash_ids"),
        (line(hash_ids=[0, 1 << 64]), "hash_ids.1"),
        (line(hash_ids=[0, -(1 << 63) - 1]), "hash_ids.1"),
        (line(hash_ids=[1, 2, 3, 4]), "fills only 3"),
        (line(hash_ids=[1]), "needs 2 of 512 tokens"),
    ],
)
def test_error_names_the_file_and_line(tmp_path: Path, bad_line: str, reason: str) -> None:
    path = tmp_path / "trace.jsonl"
    path.write_text(f"{line()}\n{bad_line}\n", encoding="latin-1")
    assert [request.block_ids for request in read_workload(path, limit=1).requests] == [[0, 1, 2]]
    with pytest.raises(TraceError, match=rf"trace\.jsonl:2: .*{reason}"):
        read_workload(path)


@pytest.mark.parametrize(
    "number",
    ["NaN", "Infinity", "1e400", "1e300", "-1e300", "9" * 20, "9" * 4000, "9" * 9000],
    ids=lambda number: f"{number:.8}-{len(number)}",
)
@pytest.mark.parametrize(
    "template",
    [
        '{"timestamp": X, "input_length": 1, "output_length": 1, "hash_ids": [1]}',
        '{"timestamp": 1, "input_length": X, "output_length": 1, "hash_ids": [1]}',
        '{"timestamp": 1, "input_length": 1, "output_length": X, "hash_ids": [1]}',
        '{"timestamp": 1, "input_length": 1, "output_length": 1, "hash_ids": [X]}',
        '{"requests": [{"t": X, "input_length": 1, "hash_ranges": [[0, 1]]}]}',
        '{"requests": [{"t": 1, "input_length": X, "hash_ranges": [[0, 1]]}]}',
        '{"requests": [{"t": 1, "input_length": 1, "output_length": X, "hash_ranges": [[0, 1]]}]}',
        '{"requests": [{"t": 1, "input_length": 1, "hash_ranges": [[0, X]]}]}',
    ],
    ids=range(8),
)
def test_absurd_number_in_any_field_names_its_line(tmp_path: Path, template: str, number: str) -> None:
    path = tmp_path / "trace"
    path.write_text(f"{template.replace('X', '1')}\n{template.replace('X', number)}\n")
    with pytest.raises(TraceError, match="trace:2: "):
        read_workload(path)


@each_way_to_save(but=("utf-16", "latin-1"))
def test_trace_is_read_as_editors_save_it(tmp_path: Path, save: Callable[[str], bytes]) -> None:
    path = tmp_path / "trace"
    path.write_bytes(save(f'{line(timestamp=500)[:-1]}, "user": "Åsa"}}\n{line(timestamp=750)}\n'))
    assert [request.arrival for request in read_workload(path).requests] == [0.5, 0.75]


@pytest.mark.parametrize(
    "text",
    [
        "\ufeff{0}\n{1}\n",
        "\ufeff\r\n{0}\r\n \r\n{1}",
        "\ufeff{0}\n\ufeff{1}\n",
        " {0} \n\t{1}\n\n",
        "{1}\n{0}\n",
    ],
)
def test_other_spellings_give_the_same_workload(tmp_path: Path, text: str) -> None:
    path = tmp_path / "trace.jsonl"
    path.write_text(text.format(line(timestamp=500), line(timestamp=750.5)), encoding="utf-8")
    assert [request.arrival for request in read_workload(path).requests] == [0.5, 0.7505]


@pytest.mark.parametrize(
    "content", [gzip.compress(line().encode()), line().encode("utf-16")], ids=["gzip", "utf-16"]
)
def test_other_encodings_are_named(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "trace").write_bytes(content)
    with pytest.raises(TraceError, match="trace:1: the file is not UTF-8 text"):
        read_workload(tmp_path / "trace")


def test_endless_line_is_refused() -> None:
    with pytest.raises(TraceError, match="/dev/zero:1: the line is longer than 64 MiB"):
        read_workload(Path("/dev/zero"))


def test_pipe_is_read_whole() -> None:
    with subprocess.Popen(["printf", "%s\n", *[line()] * 300], stdout=subprocess.PIPE) as writer:
        assert writer.stdout is not None
        assert len(read_workload(Path(f"/dev/fd/{writer.stdout.fileno()}")).requests) == 300


def test_unlimited_cache_stops_at_the_first_missing_block() -> None:
    assert unlimited_cache_hits([[b"a", b"b", b"c"], [b"a", b"b", b"c"], [b"a", b"x", b"c"]]) == [0, 3, 1]


@each_trace("conversation_trace.jsonl")
def test_conversations_have_their_documented_hit_ratio(trace: Path | None) -> None:
    prompts = load_prompts(trace, 12_031)
    blocks = sum(map(len, prompts))
    ratio = round(sum(unlimited_cache_hits(prompts)) / blocks, 5)
    assert (blocks, ratio) == ((288_500, 0.36641) if trace else (290_292, 0.36482))


def test_synthetic_trace_resembles_the_conversation_trace() -> None:
    rows = list(islice(TraceGenerator(1).rows(), 12_031))
    lengths = [len(row.hash_ids) for row in rows]
    assert len({row.hash_ids[0] for row in rows}) == 1
    assert sum(unlimited_cache_hits(row.keys for row in rows)) / sum(lengths) == pytest.approx(
        0.366, abs=0.02
    )
    assert sum(lengths) == pytest.approx(288_500, rel=0.05)
    assert rows[-1].timestamp == pytest.approx(3_537_000, rel=0.05)
    percentiles = statistics.quantiles(lengths, n=100)
    assert [percentiles[p - 1] for p in (25, 50, 75, 95)] == pytest.approx([5, 14, 31, 80], rel=0.1, abs=1)


def test_synthetic_trace_is_deterministic_and_ids_identify_prefixes() -> None:
    rows, same_seed, other_seed = (list(islice(TraceGenerator(seed).rows(), 300)) for seed in (1, 1, 2))
    assert rows == same_seed != other_seed
    assert all(earlier.timestamp <= later.timestamp for earlier, later in pairwise(rows))
    prefixes: dict[int, tuple[int, ...]] = {}
    for row in rows:
        assert len(row.hash_ids) == -(-row.input_length // 512)
        for index, block in enumerate(row.hash_ids):
            assert prefixes.setdefault(block, row.hash_ids[:index]) == row.hash_ids[:index]
