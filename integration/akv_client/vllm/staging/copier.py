"""Copies blocks between the KV cache and host memory, with the same PyTorch calls on CPU, CUDA and ROCm.

A block consists of one page in each layer, so a batch has thousands of scattered pages. For a store, a kernel
gathers the pages into a scratch tensor on the device, and DMA copies that tensor to the host. A load runs the
same steps in reverse. On a CPU, the kernel accesses the host memory itself if that memory is one piece.

PyTorch releases the GIL in almost every call, and whenever it frees a tensor. If the model's thread is busy,
each reacquisition takes a switch interval of 5 ms. A copy therefore reuses the tensors of earlier copies, and
nothing waits for the device between two copies.
"""

from __future__ import annotations

import ctypes
import logging
import math
import mmap
import threading
from array import array
from collections import deque
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import cache, lru_cache
from itertools import cycle, groupby
from operator import attrgetter
from typing import NamedTuple

import torch

from akv_client.identity.background import (
    disable_openmp,
    find_torch_function,
    start_executor,
)
from akv_client.transfer.gateway import memory_at
from akv_client.vllm.chunks.geometry import Slice
from akv_client.vllm.staging.host_buffers import Fence

logger = logging.getLogger(__name__)

# Indexing kernels move one element per thread, so the widest type that divides all sizes is the fastest.
_DTYPES = {16: torch.complex128, 8: torch.int64, 4: torch.int32, 2: torch.int16, 1: torch.uint8}
_MAX_GPU_WIDTH = 8  # Wider elements have been measured only on a CPU.
# The capacity of each cache of tensors. These tensors are views, and take no device memory.
_CACHE_ENTRIES = 1024
_STREAM_NON_BLOCKING = 1  # The value of cudaStreamNonBlocking and of hipStreamNonBlocking.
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
    """All pages of one size in a slice, arranged so that one kernel can copy any of them.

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
    """Return views that cover a slice's pages, ordered by size and then as in `layers`.

    vLLM usually allocates a separate storage for each layer. Launching one kernel per layer would compete
    with the model for the GIL, and each kernel would be queued separately on the GPU. A view therefore spans
    several storages.

    Args:
        layers: The pages of the slice's layers.
        blocks: The number of blocks in the KV cache.

    Raises:
        ValueError: The pages do not lie within their storages, or are on several devices.
    """
    for tensor, offset, size, stride in layers:
        is_within_storage = offset + (blocks - 1) * stride + size <= tensor.untyped_storage().nbytes()
        if not is_within_storage or tensor.device != layers[0].tensor.device:
            raise ValueError(f"akv cannot locate the blocks of a KV cache tensor of shape {tensor.shape}")
    numbers = (number for pages in layers for number in (pages.address, pages.size, pages.stride))
    width = math.gcd(max(_DTYPES) if layers[0].tensor.is_cpu else _MAX_GPU_WIDTH, *numbers)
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


def allocate_scratch(size: int, device: torch.device) -> torch.Tensor:
    """Allocate `size` bytes on a device. Raises MemoryError if the device has too little free memory."""
    try:
        return torch.empty(size, dtype=torch.uint8, device=device)
    except torch.OutOfMemoryError as error:
        raise MemoryError(
            f"akv needs another {size / 2**20:.0f} MiB of GPU memory for its copies; "
            "lower vLLM's --gpu-memory-utilization or --kv-cache-memory-bytes"
        ) from error


def record_fence(device: torch.device) -> Fence:
    """Return a future that completes when the device has run the work now queued on the current stream."""
    event = _create_event(device)
    event.record()
    return _fence_thread(device).submit(event.synchronize)


@cache
def _fence_thread(device: torch.device) -> ThreadPoolExecutor:
    """Return the thread that waits for the fences. A step can take too long for a task to poll its end."""
    return start_executor("akv-fences", lambda: _prepare_thread(device))


def _create_event(device: torch.device) -> torch.Event:
    # Without `blocking`, a thread would busy-wait for the CUDA event.
    return torch.get_device_module(device).Event(**({"blocking": True} if device.type == "cuda" else {}))


def _create_stream(device: torch.device) -> torch.Stream:
    """Create a stream that no other code can get, and that the default stream does not delay.

    `torch.cuda.Stream()` hands out the same 32 streams in turn, and some models take one for each layer. The
    stream is never destroyed, because PyTorch's allocator may keep referring to it.
    """
    runtime = torch.get_device_module(device)
    if device.type != "cuda":
        return runtime.Stream()
    name = "hipStreamCreateWithFlags" if torch.version.hip else "cudaStreamCreateWithFlags"
    create = find_torch_function(name)
    if create is None:
        raise RuntimeError(f"akv cannot find {name} in PyTorch's libraries; use an official build of PyTorch")
    handle = ctypes.c_void_p()
    with runtime.device(device):
        if error := create(ctypes.byref(handle), _STREAM_NON_BLOCKING):
            raise RuntimeError(f"akv cannot create a stream on {device}: {name} returned error {error}")
    return runtime.ExternalStream(handle.value, device)


def _prepare_thread(device: torch.device) -> None:
    # Otherwise the thread would create a context on the first GPU.
    torch.get_device_module(device).set_device(device)
    disable_openmp()


@lru_cache(_CACHE_ENTRIES)
def _tensor_at(address: int, size: int) -> torch.Tensor:
    return torch.frombuffer(memory_at(address, size), dtype=torch.uint8)


def _address(memory: memoryview) -> int:
    return ctypes.addressof(ctypes.c_char.from_buffer(memory))


def _max_pages(views: Sequence[PageView], size: int) -> int:
    """Return the number of pages in as many blocks of a slice as fit into `size` bytes."""
    page_sizes = [pages.size for view in views for pages in view.layers]
    return size // sum(page_sizes) * len(page_sizes)


class _Operands(NamedTuple):
    """The tensors for all copies of one shape.

    Attributes:
        blocks: The memory of `ids`, which Python can fill without a call of PyTorch.
        ids: The block ids, of shape (blocks, 1).
        starts: The concatenated `starts` of the slice's views. The same goes for `strides`.
        host_indices: For each queued copy, the row of each page, of shape (blocks, layers).
        device_index: The running copy's member of `host_indices`, on the device.
        indices: Each view's columns of `device_index`.
        pages: Each view's part of the scratch tensor, of shape (blocks, layers, elements).
        pieces: The part of the scratch tensor for each piece of host memory. Empty if `pages` are views of
            the host memory itself.
    """

    blocks: memoryview
    ids: torch.Tensor
    starts: torch.Tensor
    strides: torch.Tensor
    host_indices: Sequence[torch.Tensor]
    device_index: torch.Tensor
    indices: Sequence[torch.Tensor]
    pages: Sequence[torch.Tensor]
    pieces: Sequence[torch.Tensor]


class Copy:
    """A copy that is queued on a device's stream, behind the other members of `queue`."""

    def __init__(self, queue: deque[Copy], event: torch.Event, error: Exception | None) -> None:
        self._queue = queue
        self._event = event
        self._error = error
        self._is_done = False

    @property
    def done(self) -> bool:
        """True once the device no longer accesses the copy's memory, and the earlier copies were `done`."""
        if not self._is_done and self._queue[0] is self:
            try:
                self._is_done = self._event.query()
            except RuntimeError as error:
                self._error = error
                self._is_done = True
            if self._is_done:
                self._queue.popleft()
        return self._is_done

    def result(self) -> None:
        """Raise the error of a copy that is `done`, if the copy has failed."""
        if self._error:
            raise self._error


class Copier:
    """Queues copies in one direction on a dedicated device stream. Use from one thread at a time.

    Args:
        views: The result of `view_pages` for each slice.
        device: The device of the KV cache.
        scratch_bytes: The size of the largest copy. The constructor allocates that much device memory.
        depth: The largest number of copies that are not `done`.
        to_device: True to copy from the host to the device, False for the opposite direction.

    Raises:
        MemoryError: The device has too little free memory.
    """

    def __init__(
        self,
        views: Mapping[Slice, Sequence[PageView]],
        device: torch.device,
        scratch_bytes: int,
        *,
        depth: int,
        to_device: bool,
    ) -> None:
        self._views = views
        self._device = device
        self._to_device = to_device
        self._runtime = torch.get_device_module(device)
        self._stream = _create_stream(device)
        self._scratch = allocate_scratch(scratch_bytes, device)
        pages = max(_max_pages(each, scratch_bytes) for each in views.values())
        # A copy from memory that is not pinned may wait for the stream's earlier copies.
        indices = memoryview(mmap.mmap(-1, depth * pages * torch.int64.itemsize))
        pin(indices, device)
        self._host_indices = torch.frombuffer(indices, dtype=torch.int64).view(depth, pages)
        self._device_index = allocate_scratch(indices.nbytes // depth, device).view(torch.int64)
        self._operands: dict[tuple[Slice, int, tuple[int, ...], int | None], _Operands] = {}
        self._slots = cycle(enumerate([_create_event(device) for _ in range(depth)]))
        self._queue: deque[Copy] = deque()
        self._thread: int | None = None
        _fence_thread(device)  # A host that is short of threads may refuse to start it later.

    def copy(self, kv_slice: Slice, blocks: Sequence[int], host: list[memoryview]) -> Copy:
        """Queue a copy, which does not wait for the model's stream: see `record_fence`. A CPU copies at once.

        Args:
            kv_slice: The layers to copy.
            blocks: The ids of device blocks, each at most once.
            host: Host memory with the blocks in order, of at most `scratch_bytes`. Each piece takes one DMA.
        """
        if self._thread != threading.get_ident():
            self._thread = threading.get_ident()
            _prepare_thread(self._device)
        slot, event = next(self._slots)
        failure = None
        with torch.inference_mode(), self._runtime.stream(self._stream):
            try:
                operands = self._find_operands(kv_slice, len(blocks), host)
                operands.blocks[:] = array("q", blocks)
                index = operands.host_indices[slot]
                torch.addcmul(operands.starts, operands.ids, operands.strides, out=index)
                enqueue = _enqueue_load if self._to_device else _enqueue_store
                pieces = [_tensor_at(_address(piece), piece.nbytes) for piece in host if operands.pieces]
                enqueue(self._views[kv_slice], operands, index, pieces)
            except Exception as error:  # noqa: BLE001 - a part may be queued, so `Copy` raises it only later
                failure = error
            event.record()
        self._queue.append(Copy(self._queue, event, failure))
        return self._queue[-1]

    def _find_operands(self, kv_slice: Slice, count: int, host: list[memoryview]) -> _Operands:
        address = _address(host[0])
        is_direct = self._device.type == "cpu" and len(host) == 1 and address % max(_DTYPES) == 0
        shape = (kv_slice, count, tuple(piece.nbytes for piece in host), address if is_direct else None)
        if shape not in self._operands:
            if len(self._operands) == _CACHE_ENTRIES:
                self._operands.popitem()
            self._operands[shape] = self._create_operands(*shape)
        return self._operands[shape]

    def _create_operands(
        self, kv_slice: Slice, count: int, piece_bytes: Sequence[int], address: int | None
    ) -> _Operands:
        """Create the tensors for a copy through the scratch tensor, or through host memory at `address`."""
        views = self._views[kv_slice]
        layers = [len(view.layers) for view in views]
        blocks = memoryview(array("q", range(count)))
        device_index = self._device_index[: count * sum(layers)].view(count, -1)
        scratch = _tensor_at(address, sum(piece_bytes)) if address else self._scratch[: sum(piece_bytes)]
        widths = [len(view.layers) * view.rows.shape[1] for view in views]
        columns = scratch.view(views[0].rows.dtype).view(count, -1).split(widths, dim=1)
        return _Operands(
            blocks=blocks,
            ids=torch.frombuffer(blocks, dtype=torch.int64).unsqueeze(1),
            starts=torch.cat([view.starts for view in views]),
            strides=torch.cat([view.strides for view in views]),
            host_indices=[index[: device_index.numel()].view(count, -1) for index in self._host_indices],
            device_index=device_index,
            indices=device_index.split(layers, dim=1),
            pages=[column.unflatten(1, (each, -1)) for column, each in zip(columns, layers, strict=True)],
            pieces=() if address else scratch.split(piece_bytes),
        )


def _enqueue_load(
    views: Sequence[PageView], operands: _Operands, host_index: torch.Tensor, host: list[torch.Tensor]
) -> None:
    targets = [operands.device_index, *operands.pieces]
    torch._foreach_copy_(targets, [host_index, *host], non_blocking=True)
    # In deterministic mode, an indexed assignment on a GPU first makes a dense copy of `view.rows`, which
    # would take terabytes. A trainer in this process can turn that mode on at any time.
    if torch.are_deterministic_algorithms_enabled():
        host_indices = host_index.split([len(view.layers) for view in views], dim=1)
        for view, index, pages in zip(views, host_indices, operands.pages, strict=True):
            rows = [view.rows[row] for row in index.flatten().tolist()]
            torch._foreach_copy_(rows, [page for block in pages for page in block])
    else:
        for view, index, pages in zip(views, operands.indices, operands.pages, strict=True):
            view.rows[index] = pages


def _enqueue_store(
    views: Sequence[PageView], operands: _Operands, host_index: torch.Tensor, host: list[torch.Tensor]
) -> None:
    operands.device_index.copy_(host_index, non_blocking=True)
    for view, index, pages in zip(views, operands.indices, operands.pages, strict=True):
        # Like `view.rows[index]`, without an allocation.
        torch.ops.aten.index.Tensor_out(view.rows, [index], out=pages)
    if host:
        torch._foreach_copy_(host, operands.pieces, non_blocking=True)
