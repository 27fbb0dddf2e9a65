"""Copies between vLLM's paged KV cache and host memory. CPUs and GPUs run the same code."""

from __future__ import annotations

import ctypes
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from vllm.logger import init_logger
from vllm.v1.kv_cache_interface import KVCacheConfig, group_kernel_blocks
from vllm.v1.kv_offload.cpu.host_register import host_register, host_unregister

from akv_client.vllm.identity import UnsupportedLayoutError, layer_specs

logger = init_logger("vllm.akv")

# Pages are copied as opaque words, whatever their dtype. The widest type is the fastest.
_WORD = torch.complex128


def init_copy_thread() -> None:
    """Keep the calling thread's CPU copies from starting OpenMP workers that would compete with the model's.

    `torch.set_num_threads` would also change the setting for other threads.
    """
    torch.get_num_threads()  # PyTorch applies its own setting on a thread's first call.
    if set_num_threads := getattr(ctypes.CDLL(None), "omp_set_num_threads", None):
        set_num_threads(1)


def _view_pages(name: str, cache: torch.Tensor, page_bytes: int) -> torch.Tensor:
    """View a layer's cache of shape [blocks, ...] as [blocks, words per page]."""
    offset, stride = (count * cache.element_size() for count in (cache.storage_offset(), cache.stride(0)))
    if stride < page_bytes or any(size % _WORD.itemsize for size in (offset, stride, page_bytes)):
        raise UnsupportedLayoutError(
            f"layer {name} with pages of {page_bytes} bytes, {stride} bytes apart",
            "use another attention backend",
        )
    pages = torch.empty(0, dtype=torch.uint8, device=cache.device)
    return pages.set_(cache.untyped_storage(), offset, (len(cache), page_bytes), (stride, 1)).view(_WORD)


class PagedCache:
    """One worker's KV cache. In host memory, a block is the pages of all layers back to back.

    Attributes:
        block_bytes: Size of one block in host memory.
        layout: Description of the layers and of the order of bytes in their pages.

    Raises:
        UnsupportedLayoutError: A layer's pages overlap or are not aligned to 16 bytes.
    """

    def __init__(self, kv_config: KVCacheConfig, kv_caches: dict[str, torch.Tensor]) -> None:
        (group,) = kv_config.kv_cache_groups
        self.layout: list[object] = [kv_config.kv_cache_layout]
        self._layers = []
        for name, spec in sorted(layer_specs(group).items()):
            cache = group_kernel_blocks(kv_caches[name], kv_config.num_blocks)
            self._layers.append(_view_pages(name, cache, spec.page_size_bytes))
            page_format = [spec.block_size, spec.page_size_bytes, spec.dtype, spec.kv_quant_mode]
            self.layout.append([name, page_format, cache.shape[1:], cache.stride()[1:]])
        self._page_words = [layer.shape[1] for layer in self._layers]
        self.block_bytes: int = sum(self._page_words) * _WORD.itemsize
        self._device = self._layers[0].device
        # torch.cpu has the stream and event interface of torch.cuda, as no-ops.
        self._runtime = torch.get_device_module(self._device)
        self._read_stream, self._write_stream = self._runtime.Stream(), self._runtime.Stream()
        self._pinned_address: int | None = None

    def pin(self, memory: memoryview) -> None:
        """Fault the staging memory in and page-lock it for the device's DMA engine."""
        host = torch.frombuffer(memory, dtype=torch.uint8).zero_()
        if host.device == self._device:
            return
        if host_register(host.data_ptr(), memory.nbytes):
            self._pinned_address = host.data_ptr()
        else:
            logger.warning("akv: could not pin the staging memory; copies to and from the device are slower")

    def unpin(self) -> None:
        if self._pinned_address is not None:
            host_unregister(self._pinned_address)
            self._pinned_address = None

    def record_event(self) -> Any:
        """Return an event that completes after the work queued so far on the calling thread's stream."""
        event = self._runtime.Event()
        event.record()
        return event

    def read(self, block_ids: Sequence[int], memory: memoryview, after: Any) -> None:
        """Copy blocks to the start of `memory` once the event `after` completes, and wait for the copy."""
        with self._side_stream(self._read_stream, after):
            host = self._view_blocks(memory, len(block_ids))
            packed = host if host.device == self._device else torch.empty_like(host, device=self._device)
            index = torch.tensor(block_ids, device=self._device)
            for layer, pages in zip(self._layers, packed.split(self._page_words, dim=1), strict=True):
                torch.index_select(layer, 0, index, out=pages)
            host.copy_(packed, non_blocking=True)

    def write(self, block_ids: Sequence[int], memory: memoryview, after: Any) -> None:
        """Copy blocks from the start of `memory` once the event `after` completes, and wait for the copy."""
        with self._side_stream(self._write_stream, after):
            packed = self._view_blocks(memory, len(block_ids)).to(self._device, non_blocking=True)
            index = torch.tensor(block_ids, device=self._device)
            for layer, pages in zip(self._layers, packed.split(self._page_words, dim=1), strict=True):
                layer.index_copy_(0, index, pages)

    def _view_blocks(self, memory: memoryview, count: int) -> torch.Tensor:
        return torch.frombuffer(memory[: count * self.block_bytes], dtype=_WORD).view(count, -1)

    @contextmanager
    def _side_stream(self, stream: Any, after: Any) -> Iterator[None]:
        self._runtime.set_device(self._device)
        with torch.inference_mode(), self._runtime.stream(stream):
            after.wait(stream)
            try:
                yield
            finally:
                self.record_event().synchronize()
