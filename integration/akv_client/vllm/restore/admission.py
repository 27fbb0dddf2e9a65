"""Limits concurrent restores, so that the restored requests cannot deadlock on device blocks."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from akv_client.vllm.chunks.geometry import Geometry


@dataclass(frozen=True)
class DeviceAdmission:
    """Admits a restore only if enough device blocks remain for the prefill that follows it.

    With sliding windows, a prefill step needs more blocks than the restore, and vLLM does not reserve those
    blocks for a restored request that has not run yet. vLLM cannot preempt such a request either. If restored
    requests filled the device, none of them could ever run.

    Attributes:
        blocks: The number of usable blocks in the device's KV cache.
        group_limits: For each KV cache group, the tokens per block and the maximum blocks per request.
    """

    geometry: Geometry
    blocks: int
    group_limits: Sequence[tuple[int, int]]

    def admits(self, tokens: int, restored: Sequence[int]) -> bool:
        """Return True if, after this restore, each restored request could still run while the others wait.

        Args:
            tokens: The length of the request to restore.
            restored: The length of each other request that holds blocks for a restore and is not running yet.
        """
        if not restored:
            return True
        held = 0
        headroom = 0
        for length in (tokens, *restored):
            restore = self._blocks_to_restore(length)
            held += restore
            headroom = max(headroom, self.peak_blocks(length) - restore)
        return held + headroom <= self.blocks

    def peak_blocks(self, tokens: int) -> int:
        """Return the most blocks that a request of this length can hold."""
        return sum(min(math.ceil(tokens / size), limit) for size, limit in self.group_limits)

    def _blocks_to_restore(self, tokens: int) -> int:
        groups = self.geometry.groups.values()
        return sum(math.ceil((tokens - group.first_needed(tokens)) / group.block_tokens) for group in groups)
