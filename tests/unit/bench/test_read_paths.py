"""A benchmark fails if a restore did not take the path that it reports."""

from __future__ import annotations

from pathlib import Path

import pytest

from bench.read_paths import expect_drive_reads
from bench.results import BenchmarkError


def test_a_read_from_the_page_cache_is_rejected(tmp_path: Path) -> None:
    size = 16 << 20
    file = tmp_path / "cached"
    file.write_bytes(bytes(size))
    with pytest.raises(BenchmarkError), expect_drive_reads("a buffered reader", size):
        file.read_bytes()
