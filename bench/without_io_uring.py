"""Executes a command under a seccomp filter that refuses io_uring, as Docker's default profile does."""

import errno
import sys

from bench.seccomp import execute_without

_IO_URING_SETUP = 425  # on both x86-64 and aarch64

if __name__ == "__main__":
    execute_without(sys.argv[1:], _IO_URING_SETUP, errno.EPERM)
