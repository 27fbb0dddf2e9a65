"""Executes a command under a seccomp filter that makes one system call fail."""

import ctypes
import os
import struct

_PR_SET_SECCOMP = 22
_PR_SET_NO_NEW_PRIVS = 38
_SECCOMP_MODE_FILTER = 2
# Opcodes of classic BPF, and offsets in struct seccomp_data.
_LOAD, _JUMP_IF_EQUAL, _RETURN = 0x20, 0x15, 0x06
_NUMBER, _SECOND_ARGUMENT = 0, 24
_SECCOMP_RET_ERRNO, _SECCOMP_RET_ALLOW = 0x0005_0000, 0x7FFF_0000


def execute_without(command: list[str], call: int, error: int, second_argument: int | None = None) -> None:
    """Replace this process with `command`, in which the system call with the number `call` fails.

    Args:
        command: The program and its arguments.
        call: The system call's number on this architecture.
        error: The call's errno value.
        second_argument: If set, the call fails only if its second argument has this value.
    """
    conditions = {_NUMBER: call} | ({} if second_argument is None else {_SECOND_ARGUMENT: second_argument})
    # Each instruction has an opcode, a jump if true, a jump if false and an operand.
    instructions = []
    for offset, value in conditions.items():
        instructions.append((_LOAD, 0, 0, offset))
        instructions.append((_JUMP_IF_EQUAL, 1, 0, value))
        instructions.append((_RETURN, 0, 0, _SECCOMP_RET_ALLOW))
    instructions.append((_RETURN, 0, 0, _SECCOMP_RET_ERRNO | error))
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *line) for line in instructions))
    program = ctypes.create_string_buffer(struct.pack("HP", len(instructions), ctypes.addressof(code)))
    _prctl(_PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
    _prctl(_PR_SET_SECCOMP, _SECCOMP_MODE_FILTER, ctypes.addressof(program), 0, 0)
    os.execvp(command[0], command)  # noqa: S606 - the caller chooses the command


def _prctl(*arguments: int) -> None:
    if ctypes.CDLL(None, use_errno=True).prctl(*map(ctypes.c_ulong, arguments)) != 0:
        raise OSError(ctypes.get_errno(), "prctl")
