"""Runs a conversation across several periods of a maximum age, and counts its recomputes."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import pairwise
from typing import Any

from akv.cli.local import LocalCluster
from tests.support.engine_testbed import GATEWAY_SETTINGS

_MAX_AGE = 4
# A card serves a value for half of so short a limit. The rest allows for the rounding of ages.
_PERIOD = 0.45 * _MAX_AGE
_PAUSE = 0.1
_PERIODS = 3
MAX_TURNS = round(_PERIODS * _MAX_AGE / _PAUSE)


@contextmanager
def run_aging_cluster(cards: int = 1, max_age: int = _MAX_AGE, **settings: Any) -> Iterator[LocalCluster]:
    """Run a gateway and cards in files, all with a maximum age in seconds."""
    settings = GATEWAY_SETTINGS | {"max_age": f"{max_age}s"} | settings
    with LocalCluster(cards=0, gateways=0, capacity=64 << 20, persistent=True, settings=settings) as cluster:
        for _ in range(cards):
            cluster.add_card(options=("--max-age", str(max_age)))
        cluster.add_gateway()
        cluster.wait_active()
        yield cluster


def assert_one_recompute_per_period(take_turn: Callable[[], bool]) -> None:
    """Require that a conversation's blocks expire, but that no period has two recomputes.

    A slow machine only lengthens the time between two recomputes, and so cannot fail the check.

    Args:
        take_turn: Extends the conversation, and returns True if any earlier turn had to be computed again.
    """
    computes: list[tuple[float, float]] = []
    for turn in range(MAX_TURNS):
        began = time.monotonic()
        if take_turn() or not turn:
            computes.append((began, time.monotonic()))
        if len(computes) > _PERIODS:
            break
        time.sleep(_PAUSE)
    assert len(computes) > _PERIODS, "the conversation's use has kept its blocks from expiring"
    spans = [ended - began for (began, _), (_, ended) in pairwise(computes)]
    assert min(spans) >= _PERIOD, spans
