"""Checks of the copier that need PyTorch. `python -m tests.support.copier_checks NAME` runs `check_NAME`."""

# ruff: noqa: PT027 - the engines' environments have no pytest
from __future__ import annotations

import ctypes
import mmap
import os
import random
import sys
import time
import unittest
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import product
from unittest.mock import Mock, call, patch

import torch
from akv_client.identity.checksum import checksum_tensors
from akv_client.vllm.chunks.geometry import Slice, Span
from akv_client.vllm.staging.broadcaster import Broadcaster
from akv_client.vllm.staging.copier import Copier, Copy, Pages, PageView, pin, record_fence, view_pages
from akv_client.vllm.staging.jobs import SKIPPED, Batch
from torch.cuda import _gpu_trace

_BLOCKS = 7
_SLICE = Slice(group=5)
_CHOSEN = [6, 0, 3]
_CPU = torch.device("cpu")
_TIMEOUT = 60
_CUDA_STREAM_NON_BLOCKING = 1
_RANDOM_COPIES = 10
_DEPTH = 4
_BUSY_MATRIX = 8192
_IS_NULL_GPU = "NULL_GPU_COUNTERS" in os.environ
_checks = unittest.TestCase()
# `torch.use_deterministic_algorithms` calls this function, but first takes seconds to import the compiler.
_set_deterministic = torch._C._set_deterministic_algorithms


def _storage(size: int) -> torch.Tensor:
    return torch.randint(256, (size,), dtype=torch.uint8)


def _separate(*sizes: int) -> list[Pages]:
    return [Pages(_storage(_BLOCKS * size), 0, size, size) for size in sizes]


def _merged(size: int, stride: int, offsets: Sequence[int]) -> list[Pages]:
    tensor = _storage(max(offsets) + (_BLOCKS - 1) * stride + size)
    return [Pages(tensor, offset, size, stride) for offset in offsets]


_LAYOUTS: dict[str, Callable[[], list[Pages]]] = {
    "one layer": lambda: _separate(64),
    "separate storages": lambda: _separate(64, 64, 64),
    "small and large allocations": lambda: _separate(64, 1 << 20, 64, 1 << 20),
    "one storage": lambda: _merged(64, 64, [0, 448, 896]),
    "uneven and descending offsets": lambda: _merged(64, 64, [2000, 8, 904]),
    "interleaved layers with padding": lambda: _merged(64, 200, [0, 64, 128]),
    "equal sizes with different strides": lambda: [*_merged(64, 128, [0, 64]), *_separate(64)],
    "sizes in multiples of 4": lambda: _separate(12, 64, 12),
    "sizes in multiples of 2": lambda: _separate(6, 64),
    "odd sizes": lambda: _separate(33, 7, 33, 1),
    "an odd offset": lambda: _merged(64, 64, [1, 449]),
}


def _page(pages: Pages, block: int) -> torch.Tensor:
    start = pages.offset + block * pages.stride
    return pages.tensor[start : start + pages.size]


def _stored_pages(layers: Sequence[Pages]) -> list[torch.Tensor]:
    """Return the pages of the chosen blocks in the order of a value on a card."""
    by_size = sorted(layers, key=lambda pages: pages.size)
    return [_page(pages, block) for block in _CHOSEN for pages in by_size]


def _copier(views: Sequence[PageView], scratch_bytes: int, *, to_device: bool) -> Copier:
    return Copier({_SLICE: views}, views[0].rows.device, scratch_bytes, depth=_DEPTH, to_device=to_device)


def _wait(copy: Copy) -> None:
    deadline = time.monotonic() + _TIMEOUT
    while not copy.done:
        assert time.monotonic() < deadline, "a copy did not end"
    copy.result()


def _copy(layers: Sequence[Pages], host: memoryview, *, to_device: bool) -> None:
    copier = _copier(view_pages(layers, _BLOCKS), host.nbytes + 3, to_device=to_device)
    record_fence(layers[0].tensor.device).result(_TIMEOUT)
    _wait(copier.copy(_SLICE, _CHOSEN, [host]))


def _check_layout(layers: Sequence[Pages], misalignment: int) -> None:
    """A CPU copies misaligned host memory through the scratch tensor, as a GPU copies all host memory."""
    expected = torch.cat(_stored_pages(layers))
    host = torch.zeros(misalignment + len(expected), dtype=torch.uint8)[misalignment:]
    _copy(layers, host.numpy().data, to_device=False)
    assert torch.equal(host, expected), "a store has the wrong bytes"

    before = [pages.tensor.clone() for pages in layers]
    _copy(layers, host.bitwise_not_().numpy().data, to_device=True)
    assert torch.equal(torch.cat(_stored_pages(layers)), ~expected), "a load has the wrong bytes"
    for page in _stored_pages(layers):
        page.bitwise_not_()
    after = (pages.tensor for pages in layers)
    assert all(map(torch.equal, before, after)), "a load wrote outside its blocks"


def _check_copies_in_a_row(*, to_device: bool) -> None:
    """Check one copier with changing groups, blocks and pieces, so that it reuses its tensors."""
    groups = {Slice(0): _separate(8, 64, 64), Slice(1): _separate(136)}
    views = {number: view_pages(layers, _BLOCKS) for number, layers in groups.items()}
    copier = Copier(views, _CPU, 3 * 136, depth=_DEPTH, to_device=to_device)
    for _, group, counts in product(range(3), groups, ([3], [1, 2], [2, 1], [1])):
        blocks = torch.randperm(_BLOCKS)[: sum(counts)].tolist()
        host = [_storage(count * 136) for count in counts]
        pages = [_page(each, block) for block in blocks for each in groups[group]]
        expected = torch.cat(host if to_device else pages)
        _wait(copier.copy(group, blocks, [piece.numpy().data for piece in host]))
        assert torch.equal(torch.cat(pages if to_device else host), expected)


def _check_calls_per_copy(*, to_device: bool) -> None:
    """Count the calls of PyTorch, each of which releases the GIL."""
    host = [memoryview(bytearray(128)) for _ in _CHOSEN]
    copier = _copier(view_pages(_separate(64, 64), _BLOCKS), 3 * 128, to_device=to_device)
    copier.copy(_SLICE, _CHOSEN, host)
    with torch.autograd.profiler.profile() as profile:
        copier.copy(_SLICE, [1, 2, 4], host)
    calls = [event.name for event in profile.function_events if not event.cpu_parent]
    assert 0 < len(calls) <= 4, calls


def _check_cpu_copies_each_byte_once(*, to_device: bool) -> None:
    copier = _copier(view_pages(_separate(64, 64), _BLOCKS), 3 * 128, to_device=to_device)
    scratch = copier._scratch.zero_()
    _wait(copier.copy(_SLICE, _CHOSEN, [_storage(3 * 128).numpy().data]))
    assert not scratch.any(), "a CPU copied through the scratch tensor"


@dataclass
class _Mailbox:
    """A communicator for two ranks, of which the source runs first."""

    rank_in_group: int
    messages: list[torch.Tensor]

    def broadcast(self, tensor: torch.Tensor, src: int) -> None:
        if src == self.rank_in_group:
            self.messages.append(tensor.clone())
        else:
            tensor.copy_(self.messages.pop(0))


def _check_broadcast(source: Sequence[Pages], receiver: Sequence[Pages]) -> None:
    before = [pages.tensor.clone() for pages in receiver]
    old_pages = [page.clone() for page in _stored_pages(receiver)]
    messages: list[torch.Tensor] = []
    for rank, layers in enumerate((source, receiver)):
        broadcaster = Broadcaster({_SLICE: view_pages(layers, _BLOCKS)}, _CPU, 150, _Mailbox(rank, messages))
        broadcaster.broadcast({Batch(_SLICE, [Span(5, 0, 1)], [SKIPPED, *_CHOSEN]): 0})
    assert all(map(torch.equal, _stored_pages(source), _stored_pages(receiver))), (
        "a broadcast has wrong bytes"
    )
    torch._foreach_copy_(_stored_pages(receiver), old_pages)
    after = (pages.tensor for pages in receiver)
    assert all(map(torch.equal, before, after)), "a broadcast wrote outside its blocks"


def _check_addresses_beyond_32_bits() -> None:
    stride = 3 << 30
    memory = mmap.mmap(-1, _BLOCKS * stride)  # Only the pages that are written take memory.
    tensor = torch.frombuffer(memory, dtype=torch.uint8)
    layers = [Pages(tensor, offset, 33, stride) for offset in (0, stride - 33)]
    host = _storage(len(_CHOSEN) * 2 * 33)
    _copy(layers, host.numpy().data, to_device=True)
    assert torch.equal(torch.cat(_stored_pages(layers)), host)


def _check_copies_end_with_their_events() -> None:
    """Check without the CUDA build that copies are queued without a wait, and end in order."""
    events = [Mock(**{"query.return_value": False}) for _ in range(_DEPTH + 1)]
    host = [memoryview(bytearray(len(_CHOSEN) * 64))]
    with patch("torch.cpu.Event", side_effect=events):
        copier = _copier(view_pages(_separate(64), _BLOCKS), host[0].nbytes, to_device=False)
        record_fence(_CPU).result(_TIMEOUT)
    assert events[-1].method_calls == [call.record(), call.synchronize()]

    first, failed = copier.copy(_SLICE, _CHOSEN, host), copier.copy(_SLICE, _CHOSEN, [host[0][:-1]])
    assert [event.method_calls for event in events[:2]] == [[call.record()]] * 2
    events[1].query.return_value = True
    assert not first.done
    assert not failed.done, "a copy overtook an earlier one"
    events[0].query.return_value = True
    _wait(first)
    _checks.assertRaises(RuntimeError, _wait, failed)


def check_cpu() -> None:
    """Check the copied bytes on a CPU, because the null GPU does not compute them."""
    weights = _storage(1001)
    checksum = checksum_tensors([weights])
    for to_device in (False, True):
        _check_calls_per_copy(to_device=to_device)
        _check_cpu_copies_each_byte_once(to_device=to_device)
    for is_deterministic in (False, True):
        _set_deterministic(is_deterministic)
        for name, create in _LAYOUTS.items():
            print(name, f"{is_deterministic=}")
            _check_layout(create(), misalignment=0)
            _check_layout(create(), misalignment=1)
            _check_broadcast(create(), create())
        _check_copies_in_a_row(to_device=False)
        _check_copies_in_a_row(to_device=True)
        _check_addresses_beyond_32_bits()
        assert checksum_tensors([weights]) == checksum
    _check_copies_end_with_their_events()
    _checks.assertRaises(ValueError, view_pages, _separate(64), _BLOCKS + 1)
    assert not pin(memoryview(bytearray(8)), _CPU)


def check_cuda() -> None:
    """Check the failures that only a GPU has."""
    device = torch.device("cuda", 3)
    torch.cuda.set_device(device)
    memory = memoryview(mmap.mmap(-1, 1 << 20))
    assert pin(memory, device)
    assert not pin(memory, device)
    torch.ones(1, device=device)  # The error of the failed `pin` must not fail the model's next kernel.

    with _checks.assertRaisesRegex(MemoryError, "--gpu-memory-utilization"):
        Copier({}, device, 100 << 30, depth=_DEPTH, to_device=True)

    # A copy of these layers, or a temporary of their size, would not fit on the device.
    stride = 1 << 30
    tensors = [torch.empty(_BLOCKS * stride, dtype=torch.uint8, device=device) for _ in range(10)]
    layers = [Pages(tensor, 0, 1 << 15, stride) for tensor in tensors]
    host = memory[: len(_CHOSEN) * len(layers) << 15]
    for to_device in (False, True):
        torch.cuda.reset_peak_memory_stats()
        before = torch.cuda.memory_allocated()
        _copy(layers, host, to_device=to_device)
        assert torch.cuda.max_memory_allocated() - before < 1.01 * host.nbytes


def _gpu_layers() -> tuple[list[Pages], memoryview]:
    """Return layers that fill most of a GPU, and pinned memory for their chosen blocks."""
    stride = 1 << 30
    tensors = [torch.empty(_BLOCKS * stride, dtype=torch.uint8, device="cuda") for _ in range(10)]
    host = memoryview(mmap.mmap(-1, len(_CHOSEN) * len(tensors) << 15))
    assert pin(host, tensors[0].device)
    return [Pages(tensor, 0, 1 << 15, stride) for tensor in tensors], host


def check_deterministic_mode() -> None:
    """Check that the mode costs no GPU memory, whether it is turned on before or after the copier's start."""
    layers, host = _gpu_layers()
    for to_device, is_on_at_start in product((False, True), repeat=2):
        _set_deterministic(is_on_at_start)
        copier = _copier(view_pages(layers, _BLOCKS), host.nbytes, to_device=to_device)
        _set_deterministic(True)
        torch.cuda.reset_peak_memory_stats()
        _wait(copier.copy(_SLICE, _CHOSEN, [host]))
        assert torch.cuda.max_memory_allocated() - torch.cuda.memory_allocated() < 0.01 * host.nbytes
    checksum_tensors([layers[0].tensor[:1001]])


def check_broadcast_memory() -> None:
    """Check that neither end of a broadcast allocates a temporary for the pages, in either mode."""
    layers, host = _gpu_layers()
    views = {_SLICE: view_pages(layers, _BLOCKS)}
    for rank, is_deterministic in product((0, 1), (False, True)):
        _set_deterministic(is_deterministic)
        broadcaster = Broadcaster(views, layers[0].tensor.device, host.nbytes // 2, Mock(rank_in_group=rank))
        torch.cuda.reset_peak_memory_stats()
        before = torch.cuda.memory_allocated()
        broadcaster.broadcast({Batch(_SLICE, [Span(5, 0, 1)], _CHOSEN): 0})
        assert torch.cuda.max_memory_allocated() - before < 0.01 * host.nbytes


def check_waits() -> None:
    """Check that a fence waits for the model's stream, and that copies on their own stream wait for none."""
    streams: dict[int, int] = {}  # The stream on which each event was recorded.
    awaited: list[int] = []
    torch._C._activate_gpu_trace()
    _gpu_trace.register_callback_for_event_record(streams.__setitem__)
    _gpu_trace.register_callback_for_event_synchronization(lambda event: awaited.append(streams.pop(event)))
    layers, host = _gpu_layers()
    device = layers[0].tensor.device
    model_stream = torch.cuda.Stream()
    torch.cuda.set_stream(model_stream)

    record_fence(device).result(_TIMEOUT)
    assert awaited == [model_stream.cuda_stream], "a fence did not wait for the model"

    _gpu_trace.register_callback_for_stream_synchronization(awaited.append)
    for to_device in (False, True):
        copier = _copier(view_pages(layers, _BLOCKS), host.nbytes, to_device=to_device)
        awaited.clear()
        streams.clear()
        copies = [copier.copy(_SLICE, _CHOSEN, [memory]) for memory in (host, host, host[:-1])]
        assert not awaited, "a copy waited for an earlier one"
        assert list(streams.values()) == [copier._stream.cuda_stream] * 3, "a copy has no event of its own"
        _wait(copies[0])
        _wait(copies[1])
        _checks.assertRaises(RuntimeError, _wait, copies[2])


def check_private_streams() -> None:
    """Check that PyTorch hands out no copier's stream, and that the default stream does not delay one."""
    device = torch.device("cuda", 3)  # The current device is another one.
    layers = [Pages(torch.empty(_BLOCKS * 64, dtype=torch.uint8, device=device), 0, 64, 64)]
    views = view_pages(layers, _BLOCKS)
    streams = [_copier(views, 64, to_device=to_device)._stream for to_device in (False, True)]
    lowest, highest = torch.cuda.Stream.priority_range()
    pools = product((0, device), range(highest, lowest + 1))
    pooled = [torch.cuda.Stream(*pool) for pool in pools for _ in range(100)]
    taken = {stream.cuda_stream for stream in (*pooled, torch.cuda.default_stream(device))}
    assert len({stream.cuda_stream for stream in streams} - taken) == 2, "a copier shares its stream"

    runtime = ctypes.CDLL("libcudart.so.13")
    answer = ctypes.c_int()
    for stream in streams:
        runtime.cudaStreamGetFlags(ctypes.c_void_p(stream.cuda_stream), ctypes.byref(answer))
        assert answer.value == _CUDA_STREAM_NON_BLOCKING
        runtime.cudaStreamGetDevice(ctypes.c_void_p(stream.cuda_stream), ctypes.byref(answer))
        assert answer.value == stream.device.index == device.index

    # The null GPU has no HIP runtime, so a ROCm build can only be seen to ask for its function.
    with (
        patch("torch.version.hip", "7.0"),
        _checks.assertRaisesRegex(RuntimeError, "hipStreamCreateWithFlags"),
    ):
        _copier(views, 64, to_device=True)


def _move_to_gpu(layers: Sequence[Pages]) -> list[Pages]:
    storages = {id(pages.tensor): pages.tensor for pages in layers}
    on_gpu = {key: tensor.cuda() for key, tensor in storages.items()}
    return [pages._replace(tensor=on_gpu[id(pages.tensor)]) for pages in layers]


def _check_copies_against_a_twin(twin: Sequence[Pages], blocks: int, staging: memoryview) -> None:
    """Run random loads and stores on the GPU, and the same loads on the layers' `twin` in host memory."""
    layers = _move_to_gpu(twin)
    device = layers[0].tensor.device
    views = view_pages(layers, blocks)
    by_size = sorted(twin, key=lambda pages: pages.size)
    block_bytes = sum(pages.size for pages in twin)
    matrix = torch.randn(_BUSY_MATRIX, _BUSY_MATRIX, device=device)
    product_matrix = torch.empty_like(matrix)
    record_fence(device).result(_TIMEOUT)
    buffer_bytes = staging.nbytes // _DEPTH
    loader, storer = (_copier(views, buffer_bytes, to_device=to_device) for to_device in (True, False))
    for copier in [loader, storer] * _RANDOM_COPIES:
        queued = []
        for start in range(0, staging.nbytes, buffer_bytes):
            count = random.randint(1, min(blocks, buffer_bytes // block_bytes))
            chosen = random.sample(range(blocks), count)
            memory = staging[start : start + count * block_bytes]
            host = torch.frombuffer(memory, dtype=torch.uint8)
            host.copy_(_storage(len(host)))
            pages = [_page(each, block) for block in chosen for each in by_size]
            if copier is loader:
                torch._foreach_copy_(pages, host.split([len(page) for page in pages]))
            cut = random.randint(1, count) * block_bytes
            queued.append((chosen, [piece for piece in (memory[:cut], memory[cut:]) if piece], host, pages))
        torch.mm(matrix, matrix, out=product_matrix)  # Keeps the model's stream busy for milliseconds.
        for copy in [copier.copy(_SLICE, chosen, pieces) for chosen, pieces, _, _ in queued]:
            _wait(copy)
        for _, _, host, pages in queued if copier is storer else ():
            assert _IS_NULL_GPU or torch.equal(host, torch.cat(pages)), "a store has the wrong bytes"
    for on_gpu, expected in zip(layers, twin, strict=True):
        assert torch.equal(on_gpu.tensor.cpu(), expected.tensor) or _IS_NULL_GPU, "a load has the wrong bytes"


def check_busy_gpu() -> None:
    """Check the copied bytes on a real GPU, in every layout and with the pages and batches of Llama-8B."""
    staging = memoryview(mmap.mmap(-1, _DEPTH * 32 << 20))
    assert pin(staging, torch.device("cuda", 0))
    blocks, page_bytes = 64, 64 << 10
    for is_deterministic in (False, True):
        _set_deterministic(is_deterministic)
        for name, create in _LAYOUTS.items():
            print(name, f"{is_deterministic=}")
            _check_copies_against_a_twin(create(), _BLOCKS, staging)
        llama = [Pages(_storage(blocks * page_bytes), 0, page_bytes, page_bytes) for _ in range(32)]
        _check_copies_against_a_twin(llama, blocks, staging)


if __name__ == "__main__":
    globals()[f"check_{sys.argv[1]}"]()
