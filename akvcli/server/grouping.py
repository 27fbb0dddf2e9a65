"""Decides which drives form a card."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

# A card uses as much of each drive as its smallest has.
_MIN_SIZE_RATIO = 0.9


@dataclass(frozen=True, slots=True)
class Candidate:
    """A drive, the bytes that a card could use of it, and whether it has direct I/O."""

    path: Path
    capacity: int
    direct: bool


def group_drives(
    drives: Sequence[Candidate], width: int, existing: Collection[Collection[Path]] = ()
) -> list[list[Candidate]]:
    """Divide drives into the fewest cards of similar drives, with widths that differ by at most one.

    Args:
        drives: The cards, and the drives within each, follow this order.
        width: The most drives in a card.
        existing: The drives of each present card. Those that fit such a division stay together.
    """
    groups = []
    for similar in _similar_sets(drives):
        count = math.ceil(len(similar) / width)
        widths = [len(similar[number::count]) for number in range(count)]
        for paths in existing:
            group = [drive for drive in similar if drive.path in paths]
            if len(group) == len(paths) and len(group) in widths:
                widths.remove(len(group))
                groups.append(group)
                similar[:] = [drive for drive in similar if drive not in group]
        for size in widths:
            groups.append(similar[:size])
            del similar[:size]
    return sorted(groups, key=lambda group: drives.index(group[0]))


def _similar_sets(drives: Sequence[Candidate]) -> Iterator[list[Candidate]]:
    rest = list(drives)
    while rest:
        largest = max(rest, key=lambda drive: drive.capacity)
        least = largest.capacity * _MIN_SIZE_RATIO
        similar = [drive for drive in rest if drive.direct == largest.direct and drive.capacity >= least]
        rest = [drive for drive in rest if drive not in similar]
        yield similar
