"""The figures of a full card. `tests/e2e/cli/test_size.py` compares them with a real card."""

import json

import pytest

from akv.cli.sizing.full_card import MEASURED, SEGMENT_BYTES, full_card
from tests.support.paths import REPO_ROOT


def test_figures_are_those_of_the_published_benchmark() -> None:
    results = json.loads((REPO_ROOT / "docs/benchmarks/eviction.json").read_text())["samples"]["full card"]
    assert list(results) == [f"{segments:,} segments" for segments in MEASURED]
    for segments, result in zip(MEASURED, results.values(), strict=True):
        published = result["live bytes / capacity"] + result["bytes written / stored"]
        assert full_card(segments * SEGMENT_BYTES) == pytest.approx(published, abs=0.005)


def test_other_capacities_get_figures_between_the_measured_ones() -> None:
    assert full_card(1) == MEASURED[256]
    assert full_card(1 << 60) == MEASURED[9800]
    between = full_card(362 * SEGMENT_BYTES)
    assert MEASURED[256].live_share < between.live_share < MEASURED[512].live_share
    assert MEASURED[256].write_amplification > between.write_amplification > MEASURED[512].write_amplification
