"""Plans the store of a prompt's parts, so that whatever is written can be restored. There is no I/O here.

A position is an index into the prompt's block hashes.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Set
from dataclasses import dataclass, field

from akv_client.transfer.gateway import Block

_ROUND_BLOCKS = 256
# When a dialog moves to another card, its sliding windows and recurrent states are copied only for this many
# of its last blocks, because looking up each value takes an NVMe Exist command per card.
_GATHERED_TRAILING_BLOCKS = 1024


@dataclass(frozen=True)
class Part:
    """One writer's share of a prompt's blocks, such as a rank's slice of a KV group.

    Attributes:
        blocks: The buffers to store, by position.
        trailing: The engine needs only the part's last values, as with a sliding window or a recurrent state.
    """

    blocks: Mapping[int, Block] = field(default_factory=dict)
    trailing: bool = False

    def parent(self, position: int) -> int:
        """Return the position that the value at `position` depends on, or -1 if there is none."""
        return -1 if self.trailing else position - 1

    def positions(self, length: int) -> range:
        """Return this part's positions that should be on the card, for a prompt of `length` blocks."""
        positions = range(length)
        return positions[-_GATHERED_TRAILING_BLOCKS:] if self.trailing else positions

    def first_hole(self, stored: Set[int]) -> int | None:
        """Return the first position that a new block needs, and that is neither stored nor in `blocks`.

        Args:
            stored: This part's positions that are on the card.

        Returns:
            The position, or None if no new block depends on a missing block.
        """
        parents = {self.parent(position) for position in self.blocks.keys() - stored}
        return min(parents - stored - self.blocks.keys() - {-1}, default=None)


def join_parts(first: Mapping[bytes, Part], second: Mapping[bytes, Part]) -> dict[bytes, Part] | None:
    """Return the parts of two stores of a prompt as one store, or None unless `second` continues `first`."""
    joined = dict(first)
    for name, part in second.items():
        earlier = first[name].blocks if name in first else {}
        if earlier and part.blocks and not part.trailing and min(part.blocks) != max(earlier) + 1:
            return None
        joined[name] = Part({**earlier, **part.blocks}, part.trailing)
    return joined


def round_ends(parts: Iterable[Part], missing: Collection[int]) -> list[int]:
    """Divide a store into rounds, so that the prompt is restorable after each round.

    A model with sliding windows or recurrent states can resume only at a position where a run of consecutive
    blocks ends in every `trailing` part, so rounds end at those positions. Other models can resume at any
    position, and their rounds have `_ROUND_BLOCKS` blocks.

    Args:
        parts: All parts of the store.
        missing: The positions that the store has to write.

    Returns:
        The last position of each round, ascending. The list is empty if nothing is missing.
    """
    if not missing:
        return []
    trailing = [part for part in parts if part.trailing and part.blocks]
    if trailing:
        run_ends = [{at for at in part.blocks if at + 1 not in part.blocks} for part in trailing]
        ends = set.intersection(*run_ends)
    else:
        ends = set(sorted(missing)[_ROUND_BLOCKS - 1 :: _ROUND_BLOCKS])
    first = min(missing)
    last = max(missing)
    return [*sorted(end for end in ends if first <= end < last), last]
