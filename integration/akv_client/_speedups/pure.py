"""Reference implementation of the functions in native.c."""

from __future__ import annotations

import ctypes
import struct
from typing import Any

_ENTRY = struct.Struct("<32sQII")

# Room for a Py_buffer, whose first field is the address. `from_buffer` would reject read-only memory.
_PyBuffer = ctypes.c_size_t * 16
_get_buffer = ctypes.PYFUNCTYPE(ctypes.c_int, ctypes.py_object, ctypes.c_void_p, ctypes.c_int)(
    ("PyObject_GetBuffer", ctypes.pythonapi)
)
_release_buffer = ctypes.PYFUNCTYPE(None, ctypes.c_void_p)(("PyBuffer_Release", ctypes.pythonapi))


def pin(buffers: list[Any], writable: bool, /) -> tuple[list[Any], list[int], list[int]]:
    """Return views that keep the buffers from being moved or freed, their addresses, and their lengths.

    Raises:
        TypeError: An object does not support the buffer protocol.
        ValueError: A buffer is not contiguous, or is read-only although `writable` is set.
    """
    views, addresses, exported = [], [], _PyBuffer()
    for buffer in buffers:
        view = memoryview(buffer)
        if not view.c_contiguous:
            raise ValueError("buffer is not contiguous")
        if writable and view.readonly:
            raise ValueError("buffer is read-only")
        _get_buffer(view, exported, 0)
        addresses.append(exported[0])
        _release_buffer(exported)
        views.append(view)
    return views, addresses, [view.nbytes for view in views]


def copy(moves: list[tuple[int, int, int]], /) -> None:
    """Copy each (destination address, source address, length) without holding the GIL."""
    for destination, source, length in moves:
        ctypes.memmove(destination, source, length)


def encode_entries(
    keys: bytes, addresses: list[int], lengths: list[int], windows: list[tuple[int, int, int, int]], /
) -> bytes:
    """Encode PUT or GET entries, stopping at the first buffer that lies in no window.

    Args:
        keys: 32 bytes per buffer.
        addresses: Start of each buffer.
        lengths: Size of each buffer.
        windows: Shared memory as (start address, end address, wire offset of the start, region id).
            Bits 16 to 31 of the region id are the entry's flags.
    """
    entries = []
    for index, (address, length) in enumerate(zip(addresses, lengths, strict=True)):
        for start, end, offset, region in windows:
            if start <= address <= end - length:
                key = keys[32 * index : 32 * index + 32]
                entries.append(_ENTRY.pack(key, address - start + offset, length, region))
                break
        else:
            break
    return b"".join(entries)
