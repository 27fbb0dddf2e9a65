"""Memory files that cannot shrink.

Python builds for old glibc, such as conda's, lack `os.memfd_create` and the constants of file seals.
"""

import ctypes
import fcntl
import os

_MFD_CLOEXEC, _MFD_ALLOW_SEALING = 1, 2
_F_ADD_SEALS, _F_GET_SEALS = 1033, 1034
_F_SEAL_SHRINK = 2

_libc = ctypes.CDLL(None, use_errno=True)


def create_sealed(name: str, size: int) -> int:
    """Create a memfd of `size` bytes that cannot shrink. `name` only labels it in /proc.

    Returns:
        Its descriptor, which the caller closes.

    Raises:
        OSError: The file cannot be created.
    """
    fd: int = _libc.memfd_create(name.encode(), _MFD_CLOEXEC | _MFD_ALLOW_SEALING)
    if fd < 0:
        error = ctypes.get_errno()
        raise OSError(error, os.strerror(error))
    try:
        os.ftruncate(fd, size)
        fcntl.fcntl(fd, _F_ADD_SEALS, _F_SEAL_SHRINK)
    except BaseException:
        os.close(fd)
        raise
    return fd


def is_sealed(fd: int) -> bool:
    """Return True if the memfd cannot shrink. Raises OSError for a file that does not support seals."""
    return bool(fcntl.fcntl(fd, _F_GET_SEALS) & _F_SEAL_SHRINK)
