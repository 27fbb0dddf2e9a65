"""Buffer resolution, the arena allocator, the quarantine, and agreement of the C and Python loops."""

import fcntl
import importlib
import mmap
import os

import numpy as np
import pytest
from akv_client import ProtocolError
from akv_client._memory.arena import Arena
from akv_client._memory.buffers import PinnedValues, Span, address_of
from akv_client._memory.quarantine import Quarantine
from akv_client._memory.regions import allocate_region, wrap_region
from akv_client._speedups import pure
from hypothesis import given, settings
from hypothesis import strategies as st

native = importlib.import_module("akv_client._speedups.native")
SPANS = st.tuples(st.integers(0, 100), st.integers(1, 30))


def overlap(a: Span, b: Span) -> bool:
    return a[0] < sum(b) and b[0] < sum(a)


@settings(deadline=None)
@given(st.lists(SPANS, max_size=8), st.lists(SPANS, max_size=4))
def test_native_and_pure_encode_the_same_entries(buffers: list[Span], regions: list[Span]) -> None:
    windows = [(start, start + 3 * size, size << 33, 0xFFFF - start) for start, size in regions]
    arguments = (
        os.urandom(32 * len(buffers)),
        [span[0] for span in buffers],
        [span[1] for span in buffers],
        windows,
    )
    assert native.encode_entries(*arguments) == pure.encode_entries(*arguments)


@pytest.mark.parametrize("name", ["native", "pure"])
def test_pin_and_copy(name: str) -> None:
    module = {"native": native, "pure": pure}[name]
    array, target = np.ones((2, 3), np.float16), bytearray(4)
    views, addresses, lengths = module.pin([array, b"abcd", target], False)
    assert (addresses[0], lengths) == (array.ctypes.data, [12, 4, 4])
    module.copy([(addresses[2], addresses[1] + 2, 2), (addresses[2] + 3, addresses[1], 1)])
    assert target == b"cd\0a"
    with pytest.raises(BufferError):
        target.clear()
    del views
    target.clear()
    with pytest.raises(ValueError, match="read-only"):
        module.pin([array, b"abcd"], True)
    with pytest.raises(ValueError, match="contiguous"):
        module.pin([array.T], False)
    with pytest.raises(TypeError):
        module.pin([array, 5], False)


def test_adjacent_buffers_of_a_value_are_merged() -> None:
    view = memoryview(bytearray(10))
    values = PinnedValues([[view[:4], view[:0], view[4:]], [view[4:], view[:4]]], writable=True)
    assert (values.addresses, values.lengths) == ([address_of(view), 0], [10, 10])


@settings(deadline=None)
@given(st.lists(st.integers(-3000, 3000)))
def test_arena_allocations_never_overlap(steps: list[int]) -> None:
    _, file = allocate_region(8192)
    arena = Arena(file.fd, file.size)
    held: list[Span] = []
    for step in steps:
        if step > 0 and (span := arena.allocate(step)):
            assert arena.address <= span[0] <= arena.address + arena.size - step
            assert not any(overlap(span, other) for other in held)
            held.append(span)
        elif held:
            arena.free(held.pop(step % len(held)))
    for span in held:
        arena.free(span)
    assert arena.allocate(arena.size)


def test_arena_must_be_sealed_and_large_enough() -> None:
    with open(os.memfd_create("arena", os.MFD_ALLOW_SEALING), "r+b") as file:
        file.truncate(4096)
        with pytest.raises(ProtocolError):
            Arena(file.fileno(), 4096)
        fcntl.fcntl(file, fcntl.F_ADD_SEALS, fcntl.F_SEAL_SHRINK)
        with pytest.raises(ProtocolError):
            Arena(file.fileno(), 8192)


@settings(deadline=None)
@given(st.lists(SPANS), st.lists(SPANS), SPANS)
def test_quarantine_matches_a_linear_search(held: list[Span], released: list[Span], query: Span) -> None:
    quarantine = Quarantine()
    quarantine.hold("held", held)
    quarantine.hold("released", released)
    quarantine.release("released")
    assert quarantine.overlaps([query]) == any(overlap(query, span) for span in held)


def test_only_a_shared_file_mapping_can_be_a_region() -> None:
    (region, file), (_, other_file) = allocate_region(4096), allocate_region(4096)
    for private in (bytearray(4096), mmap.mmap(file.fd, 4096, mmap.MAP_PRIVATE)):
        with pytest.raises(ValueError, match="private"):
            wrap_region(private, file.fd)
    with pytest.raises(ValueError, match="descriptor"):
        wrap_region(region.view, other_file.fd)
    with pytest.raises(ValueError, match="cannot open"):
        wrap_region(mmap.mmap(-1, 4096), None)
