"""A replacement for `os.memfd_create`, which conda's Python lacks."""

import ctypes
from typing import BinaryIO


def shrinkable_memfd() -> BinaryIO:
    return open(ctypes.CDLL(None).memfd_create(b"test", 0), "r+b")
