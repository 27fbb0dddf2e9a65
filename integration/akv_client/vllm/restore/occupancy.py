"""Keeps restores from taking the device blocks into which the running requests grow.

vLLM gives a load its blocks without a place in the batch, and cannot preempt the request until it runs. If
loads fill the device, vLLM therefore preempts running requests instead.
"""

from __future__ import annotations

from collections.abc import Callable

from akv_client.vllm.restore.admission import DeviceAdmission
from akv_client.vllm.restore.record import Record


class Occupancy:
    """Tracks the requests that hold device blocks. Use only on the scheduler's thread.

    Args:
        device: The sizes of the device and of the requests.
        free_blocks: Returns the number of the device's free blocks.
        batch_size: The most requests that vLLM runs at once.
        reserves_prompts: True if vLLM admits a request only if its whole prompt fits.
    """

    def __init__(
        self,
        device: DeviceAdmission,
        free_blocks: Callable[[], int],
        batch_size: int,
        *,
        reserves_prompts: bool,
    ) -> None:
        self.device = device
        self._free_blocks = free_blocks
        self._batch_size = batch_size
        self._reserves_prompts = reserves_prompts
        self._holders: set[Record] = set()
        self._growth: int | None = None  # This step's sum of `_growth_of` over the holders, once needed.

    def add(self, record: Record, *, is_restore: bool) -> None:
        """Record that vLLM has given blocks to a request."""
        record.is_restoring |= is_restore
        if record not in self._holders:
            self._holders.add(record)
            if self._growth is not None:
                self._growth += self._growth_of(record)

    def remove(self, record: Record) -> None:
        """Forget a request that no longer holds blocks."""
        self._holders.discard(record)
        record.is_restoring = False

    def end_step(self) -> None:
        self._growth = None
        # This filter makes no calls, because it visits every running request in every step.
        unsettled = [
            each for each in self._holders if each.is_restoring or not each.request.num_computed_tokens
        ]
        for record in unsettled:
            # vLLM frees the blocks of a load that has failed completely, without telling the connector.
            if not record.holds_blocks:
                self.remove(record)
            elif record.is_running:
                record.is_restoring = False

    def waiting(self) -> list[Record]:
        """Return the requests that hold blocks and are not running."""
        return [record for record in self._holders if not record.is_running]

    def is_too_large(self, record: Record) -> bool:
        """Return True if vLLM is certain to find too few blocks for a request, whatever akv offers."""
        if not self._reserves_prompts:
            return False
        tokens = record.request.num_tokens - record.search.on_device
        full = (group for group in self.device.geometry.groups.values() if not group.is_trailing)
        return bool(sum(tokens // group.block_tokens for group in full) > self._free_blocks())

    def has_room(self, record: Record, *, is_restore: bool) -> bool:
        """Return False if admitting a request could make vLLM preempt another request because of a restore.

        If more requests hold blocks than the batch has places, a restored request may have to wait until a
        reply ends, so all replies must fit whole. That applies also to a miss that would take the place of a
        request that is being restored. A request that has a place needs no more room than without akv.
        """
        has_place = len(self._holders) < self._batch_size
        if has_place or not (is_restore or any(other.is_restoring for other in self._holders)):
            return True
        if self._growth is None:
            self._growth = sum(map(self._growth_of, self._holders))
        if self._growth + self._growth_of(record) <= self._free_blocks():
            return True
        # Waiting helps only if another request will end. A session with streaming input may pause for ever.
        return all(other is record or other.request.resumable for other in self._holders)

    def _growth_of(self, record: Record) -> int:
        """Return the further blocks that a request needs for its longest possible reply."""
        request = record.request
        peak = self.device.peak_blocks(request.num_prompt_tokens + request.max_tokens)
        return max(0, peak - self.device.peak_blocks(request.num_computed_tokens))
