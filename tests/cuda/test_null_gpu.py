"""The null GPU's own checks. The other tests would pass without noticing a fault if these did not work."""

from __future__ import annotations

import ctypes
import mmap
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from ctypes import byref, c_int, c_size_t, c_void_p

import pytest

from tests.support.null_gpu.server import LIBRARIES

# The values of cudaError_t, cudaStreamCaptureMode and cudaMemcpyKind.
SUCCESS = 0
INVALID_VALUE = 1
OUT_OF_MEMORY = 2
ALREADY_REGISTERED = 712
UNSUPPORTED_IN_CAPTURE = 900
GLOBAL_MODE = 0
RELAXED_MODE = 2
HOST_TO_DEVICE = 1

PAGE = mmap.PAGESIZE
GIB = 1 << 30
MIB = 1 << 20


class Cuda:
    """Calls the stand-in runtime with offsets into one GiB of host memory."""

    def __init__(self) -> None:
        self.runtime = ctypes.CDLL(str(LIBRARIES / "libcudart.so.13"))
        self._memory = mmap.mmap(-1, GIB)
        self._start = ctypes.addressof(ctypes.c_char.from_buffer(self._memory))
        self._registered: list[int] = []

    def register(self, offset: int, size: int) -> int:
        status = int(self.runtime.cudaHostRegister(c_void_p(self._start + offset), c_size_t(size), 0))
        if status == SUCCESS:
            self._registered.append(offset)
        return status

    def unregister_all(self) -> None:
        for offset in self._registered:
            assert self.runtime.cudaHostUnregister(c_void_p(self._start + offset)) == SUCCESS

    def free_bytes(self) -> int:
        free = c_size_t()
        self.runtime.cudaMemGetInfo(byref(free), byref(c_size_t()))
        return free.value

    def try_allocation(self, size: int) -> int:
        device = c_void_p()
        status = int(self.runtime.cudaMalloc(byref(device), c_size_t(size)))
        self.runtime.cudaFree(device)
        return status

    def load(self, offset: int, size: int) -> int:
        device = c_void_p()
        self.runtime.cudaMalloc(byref(device), c_size_t(size))
        stream = c_void_p()
        self.runtime.cudaStreamCreate(byref(stream))
        host = c_void_p(self._start + offset)
        status = self.runtime.cudaMemcpyAsync(device, host, c_size_t(size), HOST_TO_DEVICE, stream)
        self.runtime.cudaFree(device)
        return int(status)


@pytest.fixture
def cuda() -> Iterator[Cuda]:
    cuda = Cuda()
    yield cuda
    cuda.unregister_all()


def test_registration_takes_device_memory_that_an_allocation_then_lacks(cuda: Cuda) -> None:
    free = cuda.free_bytes()
    largest = free - free % (2 * MIB)
    assert cuda.try_allocation(largest) == SUCCESS
    assert cuda.register(0, GIB) == SUCCESS
    assert cuda.free_bytes() == free - 2 * MIB
    assert cuda.try_allocation(largest) == OUT_OF_MEMORY


def test_registrations_may_touch_but_not_overlap(cuda: Cuda) -> None:
    assert cuda.register(PAGE, 2 * PAGE) == SUCCESS
    assert cuda.register(0, 2 * PAGE) == ALREADY_REGISTERED
    assert cuda.register(2 * PAGE, 2 * PAGE) == ALREADY_REGISTERED
    assert cuda.register(0, PAGE) == SUCCESS
    assert cuda.register(3 * PAGE, PAGE) == SUCCESS


def test_copy_must_stay_within_one_registration(cuda: Cuda) -> None:
    cuda.register(0, PAGE)
    cuda.register(PAGE, PAGE)
    assert cuda.load(PAGE, PAGE) == SUCCESS
    assert cuda.load(0, 2 * PAGE) == INVALID_VALUE
    assert cuda.load(PAGE, 2 * PAGE) == INVALID_VALUE


@pytest.mark.parametrize(("mode", "status"), [(GLOBAL_MODE, UNSUPPORTED_IN_CAPTURE), (RELAXED_MODE, SUCCESS)])
def test_only_a_relaxed_thread_may_register_during_a_capture(cuda: Cuda, mode: int, status: int) -> None:
    def register() -> int:
        cuda.runtime.cudaThreadExchangeStreamCaptureMode(byref(c_int(mode)))
        return cuda.register(0, PAGE)

    stream = c_void_p()
    cuda.runtime.cudaStreamCreate(byref(stream))
    cuda.runtime.cudaStreamBeginCapture(stream, GLOBAL_MODE)
    with ThreadPoolExecutor(1) as other_thread:
        result = other_thread.submit(register).result()
    cuda.runtime.cudaStreamEndCapture(stream, byref(c_void_p()))
    assert result == status
