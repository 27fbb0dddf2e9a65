"""Runs a command as the root of a new user namespace. The caller must be the host's root.

As a program, this module takes the text of the namespace's uid_map and gid_map, and then the command.
"""

from __future__ import annotations

import ctypes
import os
import sys
from pathlib import Path

USER = 4242
# How each kind of container maps its ids.
ENROOT = f"0 {USER} 1"
PODMAN = f"0 {USER} 1\n1 100000 65536"
KUBERNETES = f"0 {USER} 2000"
REAL_ROOT = "0 0 1"

_CLONE_NEWUSER = 0x10000000


def in_user_namespace(id_map: str) -> list[str]:
    """Return the command prefix."""
    return [sys.executable, "-I", "-S", __file__, id_map]


def _enter(id_map: str) -> None:
    reader, writer = os.pipe()
    if os.fork() == 0:  # Only a process outside the namespace may write arbitrary maps.
        os.close(writer)
        os.read(reader, 1)
        for name in ("uid_map", "gid_map"):
            Path(f"/proc/{os.getppid()}/{name}").write_text(id_map)
        os._exit(0)
    os.setgroups([])
    if ctypes.CDLL(None, use_errno=True).unshare(_CLONE_NEWUSER) != 0:
        raise OSError(ctypes.get_errno(), "unshare(CLONE_NEWUSER) failed")
    os.close(writer)
    os.wait()
    os.setresgid(0, 0, 0)
    os.setresuid(0, 0, 0)


if __name__ == "__main__":
    _enter(sys.argv[1])
    os.execvp(sys.argv[2], sys.argv[2:])
