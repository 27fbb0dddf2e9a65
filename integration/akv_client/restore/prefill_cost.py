"""Estimates the time that an engine needs to compute part of a prompt, from the steps that it has run.

Attention makes a token's cost grow in proportion to its position, so the estimate is a straight line.
"""

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Iterable, Sequence
from itertools import accumulate
from typing import NamedTuple

# The initial estimate, used until measurements replace it: the prefill speed at the start of a prompt, and
# the position at which a token takes twice as long. Both are typical of a model on suitably sized GPUs.
_ASSUMED_TOKENS_PER_SECOND = 15_000
_ASSUMED_DOUBLING_POSITION = 50_000
# Steps with fewer tokens are ignored, because the engine's fixed overhead dominates their duration.
_MIN_MEASURED_TOKENS = 256
# Samples are kept separately for each band (range) of positions, so that many short prompts do not evict the
# samples from the late positions of a long prompt.
_BAND_TOKENS = 8192
_STEPS_PER_BAND = 16


class _Sample(NamedTuple):
    seconds_per_token: float
    position: float
    tokens: int


def _typical(samples: Sequence[_Sample]) -> _Sample:
    """Return the sample of median cost, weighted by tokens.

    The median ignores outliers, such as a step that had to compile a kernel.
    """
    ordered = sorted(samples)
    totals = list(accumulate(sample.tokens for sample in ordered))
    return next(sample for sample, total in zip(ordered, totals, strict=True) if 2 * total >= totals[-1])


class PrefillCost:
    """Estimates prefill time for a span, which is a range of positions in one prompt. Not thread-safe."""

    def __init__(self) -> None:
        self._bands: dict[int, deque[_Sample]] = defaultdict(lambda: deque(maxlen=_STEPS_PER_BAND))
        self._typical: dict[int, _Sample] = {}
        self._first_token = 1 / _ASSUMED_TOKENS_PER_SECOND
        self._growth = self._first_token / _ASSUMED_DOUBLING_POSITION

    @property
    def measured(self) -> tuple[float, float] | None:
        """The seconds for a prompt's first token and their growth per position, once a step was measured."""
        return (self._first_token, self._growth) if self._typical else None

    def seconds(self, span: range) -> float:
        """Return the time that the GPU needs for a span, if it does nothing else."""
        return len(span) * (self._first_token + self._growth * (span.start + span.stop) / 2)

    def record(self, spans: Sequence[range], seconds: float) -> None:
        """Record that the engine computed these spans together in `seconds`. Very small steps are ignored."""
        tokens = sum(map(len, spans))
        if tokens < _MIN_MEASURED_TOKENS or seconds <= 0:
            return
        position = sum(len(span) * (span.start + span.stop) / 2 for span in spans) / tokens
        band = int(position // _BAND_TOKENS)
        self._bands[band].append(_Sample(seconds / tokens, position, tokens))
        self._typical[band] = _typical(self._bands[band])
        self._fit()

    def _fit(self) -> None:
        """Fit the time per token as a linear function of the position, by weighted least squares.

        Samples are weighted by their tokens, because fixed overhead distorts a large step less.
        """
        samples = self._typical.values()

        def mean(values: Iterable[float]) -> float:
            weighted = (value * sample.tokens for value, sample in zip(values, samples, strict=True))
            return sum(weighted) / sum(sample.tokens for sample in samples)

        mean_position = mean(sample.position for sample in samples)
        mean_cost = mean(sample.seconds_per_token for sample in samples)
        variance = mean((sample.position - mean_position) ** 2 for sample in samples)
        if math.sqrt(variance) >= _BAND_TOKENS / 2:
            covariance = mean(
                (sample.position - mean_position) * sample.seconds_per_token for sample in samples
            )
            growth = covariance / variance
        else:
            growth = mean_cost / (_ASSUMED_DOUBLING_POSITION + mean_position)
        # Clamp the slope, so that noisy samples cannot produce a negative cost at any position.
        self._growth = min(max(0, growth), mean_cost / mean_position)
        self._first_token = mean_cost - self._growth * mean_position
