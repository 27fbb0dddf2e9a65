"""Copies blocks between the KV cache and host memory, with the same PyTorch calls on CPU, CUDA and ROCm.

A block consists of one page in each layer, so a batch has thousands of scattered pages. For a store, a kernel
gathers the pages into a scratch tensor on the device, and a single DMA copies that tensor to the host. A load
runs the same steps in reverse.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from itertools import groupby
from operator import attrgetter
from typing import NamedTuple

import torch

from akv_client.identity.background import run_in_background
from akv_client.vllm.staging.host_buffers import Fence

logger = logging.getLogger(__name__)

# Indexing kernels move one element per thread, so the widest type that divides all sizes is the fastest.
_DTYPES = {8: torch.int64, 4: torch.int32, 2: torch.int16, 1: torch.uint8}
# These references keep pinned memory mapped until the process exits. If the memory were unmapped and its
# address reused, a DMA to that address would still access the old physical pages.
_pinned_memory: list[memoryview] = []


class Pages(NamedTuple):
    """The location of one contiguous piece of each block in a layer's storage. All numbers are in bytes.

    Attributes:
        tensor: Any tensor on the layer's storage.
        offset: The offset of block 0 in that storage.
        size: The length of each piece.
        stride: The distance between the pieces of consecutive blocks.
    """

    tensor: torch.Tensor
    offset: int
    size: int
    stride: int

    @property
    def address(self) -> int:
        """The address of block 0."""
        return int(self.tensor.untyped_storage().data_ptr()) + self.offset


class PageView(NamedTuple):
    """All pages of one size in a group, arranged so that one kernel can copy any of them.

    Attributes:
        rows: A page of a block in a layer is `rows[starts[layer] + block * strides[layer]]`. The tensor also
            spans unrelated memory between the layers, so no other row may be accessed.
        starts: The row of block 0 in each layer. Like `strides`, this tensor is in host memory, because
            vLLM's sleep mode discards device memory.
        layers: References to the layers' tensors, which keep the memory behind `rows` allocated.
    """

    rows: torch.Tensor
    starts: torch.Tensor
    strides: torch.Tensor
    layers: Sequence[Pages]


def view_pages(layers: Sequence[Pages], blocks: int) -> list[PageView]:
    """Return views that cover a group's pages, ordered by size and then as in `layers`.

    vLLM usually allocates a separate storage for each layer. Launching one kernel per layer would compete
    with the model for the GIL, and each kernel would be queued separately on the GPU. A view therefore spans
    several storages.

    Args:
        layers: The pages of the group's layers.
        blocks: The number of blocks in the KV cache.

    Raises:
        ValueError: The pages do not lie within their storages, or are on several devices.
    """
    for tensor, offset, size, stride in layers:
        is_within_storage = offset + (blocks - 1) * stride + size <= tensor.untyped_storage().nbytes()
        if not is_within_storage or tensor.device != layers[0].tensor.device:
            raise ValueError(f"akv cannot locate the blocks of a KV cache tensor of shape {tensor.shape}")
    numbers = (number for pages in layers for number in (pages.address, pages.size, pages.stride))
    width = math.gcd(max(_DTYPES), *numbers)
    by_size = attrgetter("size")
    return [_view(list(run), blocks, width) for _, run in groupby(sorted(layers, key=by_size), by_size)]


def _view(layers: Sequence[Pages], blocks: int, width: int) -> PageView:
    device = layers[0].tensor.device
    size = layers[0].size
    first = min(pages.address for pages in layers)
    last = max(pages.address + (blocks - 1) * pages.stride for pages in layers)
    storage = torch._C._construct_storage_from_data_pointer(first, device, last + size - first)
    elements = torch.empty(0, dtype=_DTYPES[width], device=device).set_(storage)
    starts = torch.tensor([(pages.address - first) // width for pages in layers], device="cpu")
    strides = torch.tensor([pages.stride // width for pages in layers], device="cpu")
    return PageView(elements.unfold(0, size // width, 1), starts, strides, layers)


def pin(memory: memoryview, device: torch.device) -> bool:
    """Register host memory with an NVIDIA or AMD GPU for the life of the process. Returns True on success."""
    if device.type != "cuda":
        return False
    address = torch.frombuffer(memory, dtype=torch.uint8).data_ptr()
    if error := int(torch.cuda.cudart().cudaHostRegister(address, memory.nbytes, 0)):
        logger.warning("akv: cannot pin the staging buffers (error %d), so their copies are slower", error)
        # The next kernel launch on this thread reports the same error again. Consume the error with a dummy
        # kernel, so that the model does not fail.
        with suppress(RuntimeError):
            torch.ones(1, device=device)
        return False
    _pinned_memory.append(memory)
    return True


def record_fence(device: torch.device) -> Fence:
    """Return a future that completes when the device has run the work now queued on the current stream."""
    runtime = torch.get_device_module(device)
    event = _create_event(device)
    event.record()

    def wait() -> None:
        runtime.set_device(device)  # Otherwise the thread would create a context on the first GPU.
        event.synchronize()

    return run_in_background(wait)


def _create_event(device: torch.device) -> torch.Event:
    # Without `blocking`, a thread would busy-wait for the CUDA event.
    return torch.get_device_module(device).Event(**({"blocking": True} if device.type == "cuda" else {}))


class Copier:
    """Copies blocks in one direction, on a dedicated thread and device stream.

    Args:
        views: The result of `view_pages` for each group.
        device: The device of the KV cache.
        scratch_bytes: The size of the largest copy. The constructor allocates that much device memory.
        to_device: True to copy from the host to the device, False for the opposite direction.

    Raises:
        MemoryError: The device has too little free memory.
    """

    def __init__(
        self,
        views: Mapping[int, Sequence[PageView]],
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
        try:
            self._scratch = torch.empty(scratch_bytes, dtype=torch.uint8, device=device)
        except torch.OutOfMemoryError as error:
            raise MemoryError(
                f"akv needs {scratch_bytes / 2**20:.0f} MiB of GPU memory for each direction of its copies; "
                "lower vLLM's --gpu-memory-utilization or --kv-cache-memory-bytes"
            ) from error
        self._finished = _create_event(device)
        self._thread = ThreadPoolExecutor(1, "akv-copier", self._runtime.set_device, (device,))

    def copy(self, group: int, blocks: Sequence[int], host: memoryview) -> Future[None]:
        """Start a copy without blocking. The copy does not wait for the model's stream: see `record_fence`.

        Args:
            group: The KV cache group.
            blocks: The ids of device blocks, each at most once.
            host: Host memory in which the blocks are contiguous. Its size is at most `scratch_bytes`.

        Returns:
            A future that completes with the copy. It raises RuntimeError if the device failed.
        """
        return self._thread.submit(self._run, group, blocks, host)

    def close(self) -> None:
        """Block until all queued copies complete. Later calls of `copy` raise RuntimeError."""
        self._thread.shutdown()

    def _run(self, group: int, blocks: Sequence[int], host: memoryview) -> None:
        with torch.inference_mode(), self._runtime.stream(self._stream):
            views = self._views[group]
            ids = torch.tensor(blocks, device="cpu").unsqueeze(1)
            indices = [view.starts + ids * view.strides for view in views]
            try:
                self._enqueue(views, indices, torch.frombuffer(host, dtype=torch.uint8))
            finally:  # Wait even after a failure, because the caller will reuse `host` and the blocks.
                self._finished.record()
                self._finished.synchronize()

    def _enqueue(self, views: Sequence[PageView], indices: list[torch.Tensor], host: torch.Tensor) -> None:
        # In deterministic mode, an indexed assignment on a GPU first makes a dense copy of `view.rows`, which
        # would take terabytes. A trainer in this process can turn that mode on at any time.
        copies_each_page = self._to_device and torch.are_deterministic_algorithms_enabled()
        if not copies_each_page:
            indices = [index.to(self._device) for index in indices]
        scratch = self._scratch[: len(host)]
        blocks = scratch.view(views[0].rows.dtype).view(len(indices[0]), -1)
        columns = blocks.split([len(view.layers) * view.rows.shape[1] for view in views], dim=1)
        if self._to_device:
            scratch.copy_(host, non_blocking=True)
        for view, index, column in zip(views, indices, columns, strict=True):
            pages = column.unflatten(1, (len(view.layers), -1))
            if copies_each_page:
                targets = [view.rows[row] for row in index.flatten().tolist()]
                torch._foreach_copy_(targets, [page for block in pages for page in block])
            elif self._to_device:
                view.rows[index] = pages
            else:  # Like `view.rows[index]`, without an allocation.
                torch.ops.aten.index.Tensor_out(view.rows, [index], out=pages)
        if not self._to_device:
            host.copy_(scratch, non_blocking=True)
