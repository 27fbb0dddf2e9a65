"""Sends the blocks of a divided load from the rank that read them to the other ranks.

A broadcast is a collective, which hangs the engine unless all ranks run it in the same order as the model's
own collectives. Broadcasts therefore run on the model's thread and stream, in a step that the scheduler
chooses. They depend only on the load's job: a failed or cancelled load is broadcast in full too, and vLLM
then ignores the blocks that any rank reports as invalid.

The scheduler names a load once all workers have reported the end of their reads. A worker reports the load to
vLLM only when its GPU has run the broadcasts, so that vLLM cannot reuse the blocks earlier. The broadcasts
use the model's own communicator, because a second one would take GPU memory and could deadlock with the
first.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Protocol

import torch

from akv_client.vllm.chunks.geometry import Slice
from akv_client.vllm.staging.copier import PageView, allocate_scratch
from akv_client.vllm.staging.jobs import SKIPPED, Batch


class Communicator(Protocol):
    """Connects the devices of the ranks that have identical KV."""

    rank_in_group: int

    def broadcast(self, tensor: torch.Tensor, src: int) -> object:
        """Queue an in-place broadcast from rank `src` on the current stream."""


class Broadcaster:
    """Broadcasts scattered pages through a scratch tensor. Use only on the thread that runs the model.

    The constructor runs a collective too, so all ranks must call it.

    Args:
        views: The result of `view_pages` for each replicated slice.
        device: The device of the KV cache.
        scratch_bytes: The device memory to allocate, unless a single page is larger.
        communicator: The communicator of the model's own collectives. Another would take device memory.

    Raises:
        MemoryError: The device has too little free memory.
    """

    def __init__(
        self,
        views: Mapping[Slice, Sequence[PageView]],
        device: torch.device,
        scratch_bytes: int,
        communicator: Communicator,
    ) -> None:
        self._views = views
        self._communicator = communicator
        largest_page = max(view.layers[0].size for each in views.values() for view in each)
        self._scratch = allocate_scratch(max(scratch_bytes, largest_page), device)
        # NCCL connects the ranks at an algorithm's first use, which must not fail or pause a serving engine.
        communicator.broadcast(self._scratch, 0)

    def broadcast(self, readers: Mapping[Batch, int]) -> None:
        """Queue the broadcasts of a load on the current stream, once no rank's copier writes to its blocks.

        Args:
            readers: The rank that read each batch. Only the batches of replicated slices are broadcast. All
                ranks must pass equal such batches in the same order.
        """
        blocks: dict[tuple[int, Slice], list[int]] = defaultdict(list)
        for batch, rank in readers.items():
            if batch.kv_slice.is_replicated:
                blocks[rank, batch.kv_slice] += [block for block in batch.blocks if block != SKIPPED]
        with torch.inference_mode():
            for (rank, kv_slice), ids in blocks.items():
                for view in self._views[kv_slice] if ids else ():
                    rows = view.starts + torch.tensor(ids, device="cpu").unsqueeze(1) * view.strides
                    self._broadcast_rows(view, rows.flatten(), rank)

    def _broadcast_rows(self, view: PageView, rows: torch.Tensor, source: int) -> None:
        # As in the copier, an indexed assignment in deterministic mode would copy all of `view.rows`.
        is_source = source == self._communicator.rank_in_group
        copies_each_page = not is_source and torch.are_deterministic_algorithms_enabled()
        if not copies_each_page:
            # A blocking copy would wait for the previous step's forward pass.
            rows = rows.to(self._scratch.device, non_blocking=True)
        for index in rows.split(len(self._scratch) // view.layers[0].size):
            self._broadcast_pages(view, index, source, copies_each_page=copies_each_page)

    def _broadcast_pages(
        self, view: PageView, index: torch.Tensor, source: int, *, copies_each_page: bool
    ) -> None:
        # The message consists of bytes, because the views' types depend on each rank's addresses.
        message = self._scratch[: len(index) * view.layers[0].size]
        pages = message.view(view.rows.dtype).view(len(index), -1)
        if source == self._communicator.rank_in_group:
            torch.ops.aten.index.Tensor_out(view.rows, [index], out=pages)
            self._communicator.broadcast(message, source)
            return
        self._communicator.broadcast(message, source)
        if copies_each_page:
            torch._foreach_copy_([view.rows[row] for row in index.tolist()], list(pages))
        else:
            view.rows[index] = pages
