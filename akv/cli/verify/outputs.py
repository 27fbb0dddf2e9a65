"""Distinguishes wrong KV from an engine's own variation. Distances are differences of log probabilities."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import combinations
from statistics import fmean
from typing import NamedTuple

from akv.cli.verify.evidence import Case, Run

# Safety factor on the measured variation, because a few runs underestimate the true variation.
_MARGIN = 4
# Minimum allowed distances. A different batch or replica can cause this much rounding error, even if the
# reference runs show none.
_ROUNDING_32_BITS = 0.001
_ROUNDING_16_BITS = 0.2


class Difference(NamedTuple):
    """The distance between a case's restored runs and `Case.references`, and the maximum allowed distance."""

    distance: float
    allowed: float

    @property
    def is_excessive(self) -> bool:
        return self.distance > self.allowed


def distance(first: Run, second: Run) -> float:
    """Return the mean difference of the likeliest tokens' log probabilities.

    The comparison stops after the first generated token that differs. Rounding can break a tie between two
    tokens either way, and the remaining outputs are then unrelated.
    """
    differences = []
    for one, other in zip(first.output, second.output, strict=False):
        # For a token that a run does not list, use the run's lowest listed log probability, which is an upper
        # bound.
        one_bound = min(one.logprobs.values())
        other_bound = min(other.logprobs.values())
        for token in one.logprobs.keys() | other.logprobs.keys():
            differences.append(
                abs(one.logprobs.get(token, one_bound) - other.logprobs.get(token, other_bound))
            )
        if one.token != other.token:
            break
    return fmean(differences)


def _spread(runs: Iterable[Run]) -> float:
    valid = (run for run in runs if run.is_valid)
    return max((distance(*pair) for pair in combinations(valid, 2)), default=0.0)


def _nearest(run: Run, references: Iterable[Run]) -> float:
    return min(distance(run, reference) for reference in references)


class Comparison:
    """Compares outputs. Each server's tolerance follows from the variation of its reference runs."""

    def __init__(self, cases: Sequence[Case]) -> None:
        self._allowed: dict[str, float] = {}
        for case in cases:
            rounding = _ROUNDING_32_BITS if case.engine.dtype == "float32" else _ROUNDING_16_BITS
            so_far = self._allowed.get(case.server, rounding)
            self._allowed[case.server] = max(so_far, _MARGIN * _spread(case.references))

    def difference(self, case: Case, runs: Sequence[Run] | None = None) -> Difference:
        """Compare `runs` with `case.references`. By default, compare every run that loaded KV."""
        systematic = _systematic_difference(case)
        if systematic and systematic.is_excessive:
            return systematic
        distances = (_nearest(run, case.references) for run in (case.loaded if runs is None else runs))
        return Difference(max(distances, default=0.0), self._allowed[case.server])

    def is_sensitive(self, case: Case) -> bool:
        """Return True if wrong KV would be detected in this case.

        `case.decoy`, the run of a different prompt, simulates wrong KV. Its distance from `case.references`
        must exceed the tolerance.
        """
        if case.decoy is None or not case.computed[0].is_valid:
            return False
        return _nearest(case.decoy, case.references) > self._allowed[case.server]


def _systematic_difference(case: Case) -> Difference | None:
    """Detect corruption that is within the rounding tolerance, but present in every restore.

    A run that resumes on the device and a run that is restored up to the same position do the same arithmetic
    on the same bytes, so a tighter tolerance applies. Returns None with fewer than two runs of either kind.
    """
    resumed = case.resumed_on_device
    positions = {run.report.sources.device for run in resumed}
    restored = [run for run in case.whole(case.restored) if positions == {run.report.sources.cards}]
    if len(restored) < 2 or len(resumed) < 2:
        return None
    allowed = max(_ROUNDING_32_BITS, _MARGIN * _spread(resumed))
    return Difference(min(_nearest(run, resumed) for run in restored), allowed)
