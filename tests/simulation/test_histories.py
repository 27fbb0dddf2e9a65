"""Random histories keep every invariant. `make test-simulation` and `make soak` run more and longer ones."""

from __future__ import annotations

import pytest

from tests.simulation.history import format_trace, run_history

HISTORIES, BATCH, FAULTS = 200, 50, 4


@pytest.mark.parametrize("first_seed", range(0, HISTORIES, BATCH))
def test_invariants_hold(first_seed: int) -> None:
    for seed in range(first_seed, first_seed + BATCH):
        run_history(seed, FAULTS)


def test_a_seed_reproduces_its_history() -> None:
    first, again, other = (format_trace(run_history(seed, 20)) for seed in (1, 1, 2))
    assert first == again != other
