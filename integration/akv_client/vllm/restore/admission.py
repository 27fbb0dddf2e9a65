"""Lets the restores of a hybrid model take turns on a device that cannot hold all of them."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from akv_client.vllm.chunks.geometry import Geometry


@dataclass(frozen=True)
class DeviceAdmission:
    """Keeps restores from taking the device blocks that their own prefills need.

    A prefill step holds more window blocks than a restore, and vLLM reserves none for a restored request that
    has not run yet. It cannot preempt such requests either, so they could block each other forever.

    Attributes:
        blocks: The usable blocks of the device's KV cache.
        group_limits: For each KV cache group, its tokens per block and the most blocks that a request holds.
    """

    geometry: Geometry
    blocks: int
    group_limits: Sequence[tuple[int, int]]

    def admits(self, tokens: int, restored: Sequence[int]) -> bool:
        """Return True if any one request could still run after this restore.

        Args:
            tokens: The tokens of the request to restore.
            restored: The tokens of each request that holds blocks for a restore, and does not run yet.
        """
        if not restored:
            return True
        held = 0
        headroom = 0
        for length in (tokens, *restored):
            restore = self._blocks_to_restore(length)
            peak = sum(min(math.ceil(length / size), limit) for size, limit in self.group_limits)
            held += restore
            headroom = max(headroom, peak - restore)
        return held + headroom <= self.blocks

    def _blocks_to_restore(self, tokens: int) -> int:
        groups = self.geometry.groups.values()
        return sum(math.ceil((tokens - group.first_needed(tokens)) / group.block_tokens) for group in groups)
