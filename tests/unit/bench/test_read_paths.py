"""A benchmark fails if a restore did not take the path that it reports."""

from __future__ import annotations

from contextlib import nullcontext
from pathlib import Path
from unittest.mock import Mock

import pytest
from akv.v1 import dataplane_pb2

from bench.read_paths import expect_drive_reads, expect_local_gets
from bench.results import BenchmarkError


def status(*local_gets: int) -> dataplane_pb2.GetStatusResponse:
    response = dataplane_pb2.GetStatusResponse()
    for count in local_gets:
        response.cards.add(metrics={"local_gets_total": count})
    return response


def test_a_read_from_the_page_cache_is_rejected(tmp_path: Path) -> None:
    size = 16 << 20
    file = tmp_path / "cached"
    file.write_bytes(bytes(size))
    with pytest.raises(BenchmarkError), expect_drive_reads("a buffered reader", size):
        file.read_bytes()


@pytest.mark.parametrize("expected", [0, 3, 4])
def test_local_gets_of_all_cards_must_match(expected: int) -> None:
    gateway = Mock(status=Mock(side_effect=[status(5, 0), status(6, 2)]))
    outcome = nullcontext() if expected == 3 else pytest.raises(BenchmarkError)
    with outcome, expect_local_gets(gateway, expected):
        pass
