"""The benchmarks detect wrong blocks, and compare systems fairly."""

from __future__ import annotations

import random
from collections.abc import Callable
from itertools import combinations
from pathlib import Path

import pytest

from bench.__main__ import SUITES, main
from bench.measure import LruCache, shuffled
from bench.results import BenchmarkError, Result
from bench.rivals.clients.base import CacheClient
from bench.rivals.install import run_command
from bench.rivals.worker import INTACT, MISS, WRONG, audit, measure, new_keys, transfer
from bench.suites.eviction import optimal_hits

SIZE, BATCH = 4096, 3
Substitute = Callable[[list[str], list[str]], list[str]]


class DictCache(CacheClient):
    """Answers a GET with the values of `substitute(requested_keys, stored_keys)`."""

    def __init__(self, substitute: Substitute) -> None:
        super().__init__(SIZE * BATCH)
        self.values: dict[str, bytes] = {}
        self._substitute = substitute

    def put(self, keys: list[str]) -> None:
        self.values.update(zip(keys, map(bytes, self.blocks), strict=True))

    def get(self, keys: list[str]) -> None:
        for key, block in zip(self._substitute(keys, list(self.values)), self.blocks, strict=False):
            block[:] = self.values[key]

    def delete(self, keys: list[str]) -> None:
        for key in keys:
            del self.values[key]


@pytest.mark.parametrize(
    ("substitute", "calls", "wrong"),
    [
        pytest.param(lambda keys, _: keys, 4, 0, id="correct"),
        pytest.param(lambda keys, _: keys[::-1], 4, 8, id="reordered"),
        pytest.param(lambda _, stored: stored[:BATCH], 4, 9, id="from another call"),
        pytest.param(lambda *_: [], 1, BATCH, id="buffers untouched"),
    ],
)
def test_worker_counts_wrong_blocks(substitute: Substitute, calls: int, wrong: int) -> None:
    cache = DictCache(substitute)
    cache.prepare(SIZE, BATCH)
    batches = [new_keys(BATCH) for _ in range(calls)]
    measure(cache, "PUT", batches, [])
    _, _, wrong_blocks = measure(cache, "GET", batches, [])
    assert wrong_blocks == wrong


def test_audit_tells_a_miss_from_a_wrong_byte_between_the_stamps() -> None:
    cache = DictCache(lambda keys, _: keys)
    cache.prepare(SIZE, BATCH)
    _, lost, damaged = keys = new_keys(BATCH)
    transfer(cache, "PUT", keys)
    cache.delete([lost])
    value = bytearray(cache.values[damaged])
    value[SIZE // 2] ^= 1
    cache.values[damaged] = bytes(value)
    assert audit(cache, keys) == [INTACT, MISS, WRONG]


def test_ratios_pair_the_samples_of_each_repeat() -> None:
    result = Result(suite="peers")
    result.samples["GB/s"] = {"GET": {"akv": [1, 2, 9], "peer": [2, 4, 1]}}
    result.add_ratios("GB/s", "akv", "peer")
    assert result.samples["GB/s"]["GET"]["akv / peer"] == [0.5, 0.5, 9]


def test_table_shows_the_range_of_each_system_and_of_their_pairs() -> None:
    result = Result(suite="serving", shows_ranges=True)
    result.samples["ms"] = {"both": {"akv": [1, 2, 9], "peer": [2, 4, 1]}, "alone": {"akv": [3]}}
    result.add_ratios("ms", "akv", "peer")
    assert result.table("ms").splitlines()[2:] == [
        "| both | 2.00 (1.00 to 9.00) | 2.00 (1.00 to 4.00) | 0.50 (0.50 to 9.00) |",
        "| alone | 3.00 |  |  |",
    ]


def test_every_system_gets_to_run_first_and_last() -> None:
    orders = [shuffled("abc", repeat) for repeat in range(30)]
    assert {order[0] for order in orders} == {order[-1] for order in orders} == set("abc")


@pytest.mark.parametrize("seed", range(10))
def test_offline_optimum_equals_an_exhaustive_search(seed: int) -> None:
    rng, capacity = random.Random(seed), 3
    paths = [bytes(rng.choices(b"ab", k=rng.randint(1, 3))) for _ in range(10)]
    prompts = [[path[: end + 1] for end in range(len(path))] for path in paths]
    best: dict[frozenset[bytes], int] = {frozenset(): 0}
    for keys in prompts:
        before, best = best, {}
        for stored, hits in before.items():
            total = hits + [*(key in stored for key in keys), False].index(False)
            available = stored.union(keys)
            for kept in map(frozenset, combinations(available, min(capacity, len(available)))):
                best[kept] = max(best.get(kept, 0), total)
    assert optimal_hits(prompts, capacity) == max(best.values())


def test_lru_evicts_the_least_recently_used_key() -> None:
    assert list(map(LruCache(2).access, "abacab")) == [False, False, True, False, True, False]


def test_hung_command_times_out() -> None:
    with pytest.raises(BenchmarkError, match="timed out"):
        run_command("sleep", 60, timeout=0.1)


@pytest.mark.parametrize("option", ["--repeats=1", "--systems=akv", "--sizes=64K", "--batches=1"])
def test_selecting_cases_marks_the_result_as_partial(
    option: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def measure_nothing(*_: object) -> None:
        """Stand in for a benchmark."""

    monkeypatch.setitem(SUITES, "peers-disk", measure_nothing)
    main(["peers-disk", option, f"--output={tmp_path}"])
    result = Result.model_validate_json((tmp_path / "peers-disk.json").read_bytes())
    assert result.partial == (option != "--repeats=1")


@pytest.mark.parametrize("option", ["--repeats=0", "--sizes=64K,0", "--sizes=", "--batches=x"])
def test_invalid_numbers_are_rejected(option: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="2"):
        main(["peers", option])
    assert "expected a positive integer" in capsys.readouterr().err
