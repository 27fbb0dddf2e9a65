"""Addresses of Unix sockets for gRPC."""

from __future__ import annotations

import os
import re
from functools import cache


def unix_target(path: str) -> str:
    """Return the gRPC address of a Unix socket. gRPC parses it as a URI, so `#`, `?` and `%` need escapes."""
    directory, name = os.path.split(path)
    # A comma cannot be escaped: gRPC unescapes an address before splitting it at commas.
    if "," in directory and os.path.isdir(directory):
        path = f"/proc/self/fd/{_lasting_descriptor(directory)}/{name}"
    escaped = re.sub("[#?%]", lambda match: f"%{ord(match[0]):02X}", path)
    # In a URI, two leading slashes would make the first directory a host name.
    return "unix:" + re.sub("^/+", "/", escaped)


@cache
def _lasting_descriptor(directory: str) -> int:
    return os.open(directory, os.O_PATH)
