"""Copies blocks between the KV cache and host memory, with the same PyTorch calls on CPU, CUDA and ROCm.

A block is one page in each layer, so a batch has thousands of pieces. A kernel gathers them in a scratch
tensor on the device, and a single DMA moves that tensor. Loads take the opposite way.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from itertools import groupby, pairwise
from typing import NamedTuple

import torch

from akv_client.staging.buffers import Fence

logger = logging.getLogger(__name__)

# Indexing kernels move one element per thread, so the widest type that divides all sizes is the fastest.
_DTYPES = {8: torch.int64, 4: torch.int32, 2: torch.int16, 1: torch.uint8}


class Pages(NamedTuple):
    """Where a layer keeps one contiguous piece of each block. Offsets and sizes are in bytes.

    Attributes:
        tensor: Any tensor on the layer's storage.
        offset: The place of block 0 in that storage.
        size: The length of each piece.
        stride: The distance between the pieces of consecutive blocks.
    """

    tensor: torch.Tensor
    offset: int
    size: int
    stride: int


def view_pages(layers: Sequence[Pages], blocks: int) -> list[torch.Tensor]:
    """Return views of the shape (blocks, layers, elements) that together cover a group's pages.

    Layers of equal size that are evenly spaced in one storage share a view, and so need only one kernel. The
    order of the pages depends only on their sizes and their order in `layers`.
    """
    width = math.gcd(max(_DTYPES), *(number for _, *numbers in layers for number in numbers))

    def view(run: Sequence[Pages], spacing: int) -> torch.Tensor:
        tensor, offset, size, stride = run[0]
        empty = torch.empty(0, dtype=_DTYPES[width], device=tensor.device)
        shape = (blocks, len(run), size // width)
        return empty.set_(
            tensor.untyped_storage(), offset // width, shape, (stride // width, spacing // width, 1)
        )

    def similarity(pages: Pages) -> tuple[int, int, int]:
        return pages.size, pages.stride, pages.tensor.untyped_storage().data_ptr()

    views = []
    for _, similar in groupby(sorted(layers, key=lambda pages: pages.size), key=similarity):
        run = list(similar)
        spacings = {second.offset - first.offset for first, second in pairwise(run)}
        if len(spacings) == 1 and min(spacings) > 0:
            views.append(view(run, min(spacings)))
        else:
            views += [view([pages], pages.size) for pages in run]
    return views


def pin(memory: memoryview, device: torch.device) -> bool:
    """Register host memory with an NVIDIA or AMD GPU for the life of the process. Returns True on success."""
    if device.type != "cuda":
        return False
    address = torch.frombuffer(memory, dtype=torch.uint8).data_ptr()
    status = torch.cuda.cudart().cudaHostRegister(address, memory.nbytes, 0)
    if int(status):
        logger.warning("akv: cannot pin the staging buffers (%s), so their copies are slower", status)
    return not int(status)


def record_fence(device: torch.device) -> Fence:
    """Mark the end of the computations that the calling thread has queued so far."""
    event = torch.get_device_module(device).Event()
    event.record()
    fence: Fence = event
    return fence


class Copier:
    """The copies of one direction, on a thread and a stream of their own.

    Args:
        views: The result of `view_pages` for each group.
        device: The device of the KV cache.
        scratch_bytes: The size of the largest copy. The copier allocates that much on the device, at once.
        to_device: The direction.
    """

    def __init__(
        self,
        views: Mapping[int, Sequence[torch.Tensor]],
        device: torch.device,
        scratch_bytes: int,
        *,
        to_device: bool,
    ) -> None:
        self._views = views
        self._device = device
        self._to_device = to_device
        self._runtime = torch.get_device_module(device)
        self._stream = self._runtime.Stream()
        self._scratch = torch.empty(scratch_bytes, dtype=torch.uint8, device=device)
        # By default, a thread spins while it waits for a CUDA event.
        self._finished = self._runtime.Event(**({"blocking": True} if device.type == "cuda" else {}))
        self._thread = ThreadPoolExecutor(1, "akv-copier", self._runtime.set_device, (device,))

    def copy(self, group: int, blocks: Sequence[int], host: memoryview, after: Fence) -> Future[None]:
        """Start a copy without blocking.

        Args:
            group: The KV cache group.
            blocks: The ids of device blocks, each at most once.
            host: Their bytes back to back, at most `scratch_bytes`.
            after: The copy starts once the device has reached this fence.

        Returns:
            A future that is set when the copy has ended. It raises RuntimeError if the device failed.
        """
        return self._thread.submit(self._run, group, blocks, host, after)

    def close(self) -> None:
        """Block until the copies have ended. Later calls of `copy` raise RuntimeError."""
        self._thread.shutdown()

    def _run(self, group: int, blocks: Sequence[int], host: memoryview, after: Fence) -> None:
        with torch.inference_mode(), self._runtime.stream(self._stream):
            index = torch.tensor(blocks, device=self._device)
            after.wait()
            self._enqueue(self._views[group], index, torch.frombuffer(host, dtype=torch.uint8))
            self._finished.record()
            self._finished.synchronize()

    def _enqueue(self, views: Sequence[torch.Tensor], index: torch.Tensor, host: torch.Tensor) -> None:
        scratch = self._scratch[: len(host)]
        rows = scratch.view(views[0].dtype).view(len(index), -1)
        columns = rows.split([view.shape[1] * view.shape[2] for view in views], dim=1)
        if self._to_device:
            scratch.copy_(host, non_blocking=True)
        for view, column in zip(views, columns, strict=True):
            pages = column.unflatten(1, view.shape[1:])
            if self._to_device:
                view.index_copy_(0, index, pages)
            else:
                torch.index_select(view, 0, index, out=pages)
        if not self._to_device:
            host.copy_(scratch, non_blocking=True)
