"""Wire protocol frames, written from docs/internals/protocol.md independently of the client and gateway."""

from __future__ import annotations

import struct

HEADER = struct.Struct("<IIHHIQII")
ENTRY = struct.Struct("<32sQIHH")
OLDEST_VERSION = 2
VERSION = 5
RELEASE = 0x0001  # 0.1, which every gateway serves
REPLY, ERROR = 0x8000, 0xFFFF
HELLO, CANCEL, REPORT, PUT, GET, EXISTS, DELETE, STATS, REGISTER = range(1, 10)
RELEASED = 11
TENANT = 64
OK, MISS, NOT_STORED, TOO_LARGE, BAD_BUFFER, TOO_SMALL, LATE = range(7)
BAD_REQUEST, UNSUPPORTED, NO_MEMORY = range(4, 7)
FEATURE_ARENA, FEATURE_REGIONS = 1, 2
ARENA, INLINE = 0, 0xFFFF


def u32(*values: int) -> bytes:
    return struct.pack(f"<{len(values)}I", *values)


def frame(
    opcode: int,
    body: bytes = b"",
    *,
    count: int = 0,
    request: int = 0,
    status: int = 0,
    timeout_ms: int = 0,
    prefix_count: int = 0,
) -> bytes:
    return HEADER.pack(0x31564B41, len(body), opcode, status, count, request, timeout_ms, prefix_count) + body


def hello(features: int, arena_bytes: int = 0) -> bytes:
    """Build an unauthenticated HELLO for the namespace `default`, with the nonce 00 01 02 and so on."""
    name = b"default"
    fixed = (
        struct.pack("<HHHHQ", OLDEST_VERSION, VERSION, features, RELEASE, arena_bytes)
        + bytes(range(32))
        + bytes(32)
    )
    return frame(HELLO, fixed + struct.pack("<H", len(name)) + name, request=1)


def welcome(features: int, arena_bytes: int = 0) -> bytes:
    """Build the reply that a gateway with default limits sends to the first HELLO that it receives."""
    limits = u32(64, 4096, 512, 260 << 20, 256 << 20, 65_536)
    body = struct.pack("<HHIQ", VERSION, 0, features, arena_bytes) + limits + struct.pack("<Q", 1) + bytes(32)
    return frame(HELLO | REPLY, body, request=1)
