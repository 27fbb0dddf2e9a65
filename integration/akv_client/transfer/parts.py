"""Plans the store of a prompt's parts, so that whatever is written can be restored. There is no I/O here.

A position is an index into the prompt's block hashes.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Set
from dataclasses import dataclass, field

from akv_client.transfer.gateway import Block

_SEGMENT_BLOCKS = 256
# Older windows and states do not follow a dialog to another card. Searching for them costs an Exist per card.
_GATHERED_TRAILING_BLOCKS = 1024


@dataclass(frozen=True)
class Part:
    """One writer's share of a prompt's blocks, such as a rank's slice of a KV group.

    Attributes:
        blocks: The buffers to store, by position.
        trailing: An engine needs only the last values, as of a sliding window or a recurrent state.
    """

    blocks: Mapping[int, Block] = field(default_factory=dict)
    trailing: bool = False

    def parent(self, position: int) -> int:
        """Return the position of the value without which this one is useless, or -1."""
        return -1 if self.trailing else position - 1

    def positions(self, length: int) -> range:
        """Return the positions that should be on the card of a prompt with this many hashes."""
        positions = range(length)
        return positions[-_GATHERED_TRAILING_BLOCKS:] if self.trailing else positions

    def first_hole(self, stored: Set[int]) -> int | None:
        """Return the first position that a new block needs, and that is neither stored nor in `blocks`.

        Args:
            stored: This part's positions that are on the card.

        Returns:
            None if every new block has its parent.
        """
        parents = {self.parent(position) for position in self.blocks.keys() - stored}
        return min(parents - stored - self.blocks.keys() - {-1}, default=None)


def segment_ends(parts: Iterable[Part], missing: Collection[int]) -> list[int]:
    """Divide a store into segments, each of which leaves the prompt restorable.

    A model with windows or states can resume only where all of them end, and any other one anywhere.

    Args:
        parts: All parts of the store.
        missing: The positions that the store has to write.

    Returns:
        The last position of each segment, ascending. It is empty if nothing is missing.
    """
    if not missing:
        return []
    trailing = [part for part in parts if part.trailing and part.blocks]
    if trailing:
        run_ends = [{at for at in part.blocks if at + 1 not in part.blocks} for part in trailing]
        ends = set.intersection(*run_ends)
    else:
        ends = set(sorted(missing)[_SEGMENT_BLOCKS - 1 :: _SEGMENT_BLOCKS])
    first = min(missing)
    last = max(missing)
    return [*sorted(end for end in ends if first <= end < last), last]
