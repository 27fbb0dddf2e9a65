"""Makes vLLM leave its waiting queue for the rest of a step.

A connector can only make vLLM skip a request. vLLM then searches its prefix cache for the next request, and
so on through the whole queue, in every step. Each search visits all blocks of a shared system prompt. vLLM
does stop at the first request that does not fit, so akv reserves the free blocks until the step ends.

vLLM's `--max-num-inflight-kv-loads` could stop the pass too, but only in recent releases, and only at a
request that claims a hit.
"""

from __future__ import annotations

from vllm.v1.core.block_pool import BlockPool


class Reservation:
    """A reservation of all free device blocks, within one call of vLLM's `schedule`.

    Only the count of free blocks changes, so the blocks keep their content and their order of eviction. vLLM
    has already served the running requests when it offers a waiting request, so none of them is preempted.
    """

    def __init__(self, pool: BlockPool) -> None:
        self._free = pool.free_block_queue
        self._blocks = 0

    def take(self) -> None:
        self._blocks += self._free.num_free_blocks
        self._free.num_free_blocks = 0

    def release(self) -> None:
        self._free.num_free_blocks += self._blocks
        self._blocks = 0
