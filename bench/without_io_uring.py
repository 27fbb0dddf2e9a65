"""Executes a command under a seccomp filter that refuses io_uring, as Docker's default profile does."""

import ctypes
import errno
import os
import struct
import sys

_PR_SET_SECCOMP = 22
_PR_SET_NO_NEW_PRIVS = 38
_SECCOMP_MODE_FILTER = 2
_IO_URING_SETUP = 425  # on both x86-64 and aarch64
# Classic BPF: opcode, jump if true, jump if false, operand.
_FILTER = [
    (0x20, 0, 0, 0),  # Load the system call's number.
    (0x15, 0, 1, _IO_URING_SETUP),  # Compare it.
    (0x06, 0, 0, 0x0005_0000 | errno.EPERM),  # SECCOMP_RET_ERRNO
    (0x06, 0, 0, 0x7FFF_0000),  # SECCOMP_RET_ALLOW
]


def _prctl(*arguments: int) -> None:
    if ctypes.CDLL(None, use_errno=True).prctl(*map(ctypes.c_ulong, arguments)) != 0:
        raise OSError(ctypes.get_errno(), "prctl")


def main(command: list[str]) -> None:
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *line) for line in _FILTER))
    program = ctypes.create_string_buffer(struct.pack("HP", len(_FILTER), ctypes.addressof(code)))
    _prctl(_PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
    _prctl(_PR_SET_SECCOMP, _SECCOMP_MODE_FILTER, ctypes.addressof(program), 0, 0)
    os.execvp(command[0], command)  # noqa: S606 - the caller chooses the command


if __name__ == "__main__":
    main(sys.argv[1:])
