"""Keeps restores from taking the device blocks into which the running requests grow.

vLLM gives a load its blocks without a place in the batch, and cannot preempt the request until it runs. If
loads fill the device, vLLM therefore preempts running requests instead.
"""

from __future__ import annotations

from vllm.config import VllmConfig
from vllm.v1.core.block_pool import BlockPool
from vllm.v1.request import Request, RequestStatus

from akv_client.vllm import compat
from akv_client.vllm.restore.admission import DeviceAdmission


def holds_blocks(request: Request) -> bool:
    """Return True if a request is running, or waits with blocks, as it does during and after a load."""
    return request.status is RequestStatus.RUNNING or bool(request.num_computed_tokens)


class Occupancy:
    """Tracks the requests that hold device blocks. Use only on the scheduler's thread."""

    def __init__(self, config: VllmConfig, device: DeviceAdmission, pool: BlockPool) -> None:
        self._config = config
        self._device = device
        self._pool = pool
        [active_limit] = compat.settings(config.scheduler_config, "max_num_active_seqs")
        self._batch_size: int = active_limit or config.scheduler_config.max_num_seqs
        self._holders: set[Request] = set()
        self._restoring: set[Request] = set()  # The holders that have not run since akv offered them a hit.
        self._growth: int | None = None  # This step's sum of `_growth_of` over the holders, once needed.

    def add(self, request: Request, *, is_restore: bool) -> None:
        """Record that vLLM has given blocks to a request."""
        if is_restore:
            self._restoring.add(request)
        if request not in self._holders:
            self._holders.add(request)
            if self._growth is not None:
                self._growth += self._growth_of(request)

    def remove(self, request: Request) -> None:
        """Forget a finished or preempted request."""
        self._holders.discard(request)
        self._restoring.discard(request)

    def end_step(self) -> None:
        self._growth = None
        # vLLM frees the blocks of a load that has failed completely, without telling the connector.
        self._holders = set(filter(holds_blocks, self._holders))
        self._restoring.intersection_update(self.waiting() if self._restoring else ())

    def waiting(self) -> list[Request]:
        """Return the requests that hold blocks and are not running."""
        return [request for request in self._holders if request.status is not RequestStatus.RUNNING]

    def is_too_large(self, request: Request, on_device: int) -> bool:
        """Return True if vLLM is certain to find too few blocks for a request, whatever akv offers."""
        if not self._config.scheduler_config.scheduler_reserve_full_isl:
            return False
        full = (group for group in self._device.geometry.groups.values() if not group.is_trailing)
        needed = sum((request.num_tokens - on_device) // group.block_tokens for group in full)
        return bool(needed > self._pool.get_num_free_blocks())

    def has_room(self, request: Request, *, is_restore: bool) -> bool:
        """Return False if admitting a request could make vLLM preempt another request because of a restore.

        If more requests hold blocks than the batch has places, a restored request may have to wait until a
        reply ends, so all replies must fit whole. That applies also to a miss that would take the place of a
        request that is being restored. A request that has a place needs no more room than without akv.
        """
        has_place = len(self._holders) < self._batch_size
        if has_place or not (is_restore or self._restoring):
            return True
        if self._growth is None:
            self._growth = sum(map(self._growth_of, self._holders))
        if self._growth + self._growth_of(request) <= self._pool.get_num_free_blocks():
            return True
        # Waiting helps only if another request will end. A session with streaming input may pause for ever.
        return all(other is request or other.resumable for other in self._holders)

    def _growth_of(self, request: Request) -> int:
        """Return the further blocks that a request needs for its longest possible reply."""
        peak = self._device.peak_blocks(request.num_prompt_tokens + request.max_tokens)
        return max(0, peak - self._device.peak_blocks(request.num_computed_tokens))
