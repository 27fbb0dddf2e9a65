"""The arena: the gateway's shared memory through which a session copies buffers that are not in a region."""

import mmap
import os

from akv_client._memory.memfd import is_sealed
from akv_client.errors import ProtocolError


def map_arena(fd: int, size: int) -> mmap.mmap:
    """Map the gateway's memfd. The whole file is mapped, because a huge page cannot be partially unmapped.

    Args:
        fd: The descriptor that came with the HELLO reply. The mapping keeps a duplicate.
        size: Bytes that the gateway granted. The mapping may be longer.

    Raises:
        ProtocolError: The file can shrink, or has fewer than `size` bytes.
        OSError: The file does not support seals, or cannot be mapped.
    """
    # Touching a page beyond the end of the file would kill this process with SIGBUS.
    if not is_sealed(fd) or os.fstat(fd).st_size < size:
        raise ProtocolError(f"the arena is not a sealed memfd of {size} bytes")
    return mmap.mmap(fd, 0)
