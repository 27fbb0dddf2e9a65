"""Executes a gateway that cannot reach the Unix sockets of cards, as if the cards were on another host."""

import errno
import platform
import socket
import sys

from bench.seccomp import execute_without

_SOCKET = {"x86_64": 41, "aarch64": 198}
_CARD_SOCKET_TYPE = socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC

if __name__ == "__main__":
    execute_without(sys.argv[1:], _SOCKET[platform.machine()], errno.ECONNREFUSED, _CARD_SOCKET_TYPE)
