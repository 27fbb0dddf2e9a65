"""The garbage and the extra writes of a full software card, by its capacity."""

from __future__ import annotations

import math
from itertools import pairwise
from typing import NamedTuple

# A large card's segment fits eight values of the default maximum size (softcard/store/card_layout.cpp).
SEGMENT_BYTES = 8 * 17 << 20


class FullCard(NamedTuple):
    """The share of a full card that is live data, and the bytes that the card writes per byte stored."""

    live_share: float
    write_amplification: float


# The results of `make bench WHAT=eviction` in docs/benchmarks/eviction.json, by the number of segments.
MEASURED = {
    256: FullCard(0.75, 1.15),
    512: FullCard(0.81, 1.08),
    1024: FullCard(0.83, 1.04),
    2048: FullCard(0.90, 1.01),
    4900: FullCard(0.92, 1.01),
    9800: FullCard(0.96, 1.01),
}
LEAST_LIVE_SHARE = min(card.live_share for card in MEASURED.values())


def full_card(capacity_bytes: float) -> FullCard:
    """Interpolate between the measured cards. Beyond them, return the nearest."""
    segments = max(capacity_bytes / SEGMENT_BYTES, min(MEASURED))
    for (fewer, small), (more, large) in pairwise(MEASURED.items()):
        if segments < more:
            weight = math.log(segments / fewer, more / fewer)
            return FullCard(*(low + weight * (high - low) for low, high in zip(small, large, strict=True)))
    return MEASURED[max(MEASURED)]
