"""A session's staging memory."""

from __future__ import annotations

import fcntl
import mmap
import os
from bisect import insort

from akv_client._memory.buffers import Span, address_of
from akv_client.errors import ProtocolError

_CACHE_LINE = 64


class Arena:
    """Maps the gateway's memfd and allocates from it. First fit keeps the set of touched pages small."""

    def __init__(self, fd: int, size: int) -> None:
        # Touching a page beyond the end of the file would kill this process with SIGBUS.
        if not fcntl.fcntl(fd, fcntl.F_GET_SEALS) & fcntl.F_SEAL_SHRINK or os.fstat(fd).st_size < size:
            raise ProtocolError(f"the arena is not a sealed memfd of {size} bytes")
        self._mapping = mmap.mmap(fd, 0)  # The whole file, because hugepages cannot be unmapped in part.
        self._allocated: list[Span] = []
        self.address = address_of(self._mapping)
        self.size = size

    def allocate(self, size: int) -> Span | None:
        """Return a free span, or None if no gap is large enough."""
        candidate = self.address
        for address, length in self._allocated:
            if candidate + size <= address:
                break
            candidate = address + length + -length % _CACHE_LINE
        if candidate + size > self.address + self.size:
            return None
        insort(self._allocated, (candidate, size))
        return candidate, size

    def free(self, span: Span) -> None:
        self._allocated.remove(span)

    def close(self) -> None:
        self._mapping.close()
