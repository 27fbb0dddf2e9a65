"""Wire protocol vectors: byte-exact conversations with a fresh gateway, and HELLO MACs.

A step with `descriptor_bytes` passes a memfd of that size. A step with `card` scripts the card: it either
`hangs` or `resumes`.
"""

from __future__ import annotations

import hmac
import struct
from typing import Any

from tools.vectors import frames as wire
from tools.vectors.envelope import crc32c
from tools.vectors.frames import frame, u32

Step = dict[str, Any]

KEY_A, KEY_B, KEY_C = (bytes(range(start, start + 32)) for start in (0, 64, 128))
CARD = crc32c(b"C0")  # The id of the only card.


def _step(name: str, send: bytes, expect: bytes) -> Step:
    return {"name": name, "send": send.hex(), "expect": expect.hex()}


def _hello(features: int, arena_bytes: int = 0) -> Step:
    return _step("hello", wire.hello(features, arena_bytes), wire.welcome(features, arena_bytes))


def _call(
    name: str, opcode: int, count: int, body: bytes, reply: bytes, request: int = 2, **header: int
) -> Step:
    return _step(
        name,
        frame(opcode, body, count=count, request=request, **header),
        frame(opcode | wire.REPLY, reply, count=count, request=request),
    )


def _error(name: str, send: bytes, message: str, status: int = wire.BAD_REQUEST, request: int = 0) -> Step:
    return _step(name, send, frame(wire.ERROR, message.encode(), request=request, status=status))


def _entry(key: bytes, offset: int, length: int, region: int = wire.ARENA) -> bytes:
    return wire.ENTRY.pack(key, offset, length, region, 0)


def _arena_steps() -> list[Step]:
    first, second = _entry(KEY_A, 0, 4096), _entry(KEY_B, 4096, 100)
    failing = _entry(KEY_A, 8190, 10) + _entry(KEY_C, 0, 10) + _entry(KEY_B, 4096, 99)
    return [
        _hello(wire.FEATURE_ARENA, 8192),
        _call("put", wire.PUT, 1, first, u32(wire.OK)),
        _call("put with a prefix", wire.PUT, 1, second + KEY_A, u32(wire.OK), prefix_count=1),
        _call("get", wire.GET, 2, first + second, u32(wire.OK, 4096, wire.OK, 100), timeout_ms=60_000),
        _call(
            "failing get", wire.GET, 3, failing, u32(wire.BAD_BUFFER, 0, wire.MISS, 0, wire.TOO_SMALL, 100)
        ),
    ]


def _inline_steps() -> list[Step]:
    values = b"firstother"
    put = _entry(KEY_A, 0, 5, wire.INLINE) + _entry(KEY_B, 0, 5, wire.INLINE) + KEY_C + values
    keys = (KEY_A, KEY_C, KEY_B)
    get = b"".join(_entry(key, 0, 16, wire.INLINE) for key in keys)
    return [
        _hello(0),
        _call("put", wire.PUT, 2, put, u32(wire.OK, wire.OK), prefix_count=1),
        _call("get", wire.GET, 3, get, u32(wire.OK, 5, wire.MISS, 0, wire.OK, 5) + values),
        _step("report", frame(wire.REPORT, struct.pack("<QQQ", 2, 0, 0)), b""),
        _call("exists", wire.EXISTS, 3, b"".join(keys), u32(1, CARD) + b"\x05"),
        _call("longest prefix", wire.EXISTS, 3, b"".join(keys), u32(1, CARD) + b"\x01", status=1),
        _call("delete", wire.DELETE, 2, KEY_A + KEY_C, u32(wire.OK, wire.OK)),
        _call("exists after delete", wire.EXISTS, 1, KEY_A, u32(0, 0) + b"\0"),
        _error("unknown opcode", frame(99, b"abc"), "unsupported opcode 99", wire.UNSUPPORTED),
        _error("short body", frame(wire.EXISTS, KEY_A[:31], count=1), "body has 31 bytes, expected 32"),
        _error("bad magic", bytes(range(32)), "a frame does not begin with the magic 0x31564b41"),
    ]


def _tenant_steps() -> list[Step]:
    acme, globex = b"acme\x04", b"globex\x06"
    put = _entry(KEY_A, 0, 5, wire.INLINE) + b"first"
    get = _entry(KEY_A, 0, 16, wire.INLINE)
    return [
        _hello(0),
        _call("put", wire.PUT, 1, put + acme, u32(wire.OK), status=wire.TENANT),
        _call("get", wire.GET, 1, get + acme, u32(wire.OK, 5) + b"first", status=wire.TENANT),
        _call("longest prefix", wire.EXISTS, 1, KEY_A + acme, u32(1, CARD) + b"\x01", status=wire.TENANT | 1),
        _call("get of another tenant", wire.GET, 1, get + globex, u32(wire.MISS, 0), status=wire.TENANT),
        _call("get without a tenant", wire.GET, 1, get, u32(wire.MISS, 0)),
    ]


def _region_steps() -> list[Step]:
    """Use 16 KiB of a file as region 1, with buffers at unaligned offsets.

    The region starts at file offset 64 KiB, which is aligned for every page size.
    """
    number = struct.pack("<Q", 1)
    put = _entry(KEY_A, 1, 4096, 1) + _entry(KEY_B, 0x3FFF, 1, 1)
    get = _entry(KEY_A, 0x1001, 8192, 1) + _entry(KEY_B, 0x3FFE, 2, 1)
    outside = _entry(KEY_A, 0x3001, 4096, 1) + _entry(KEY_A, 0, 4096, 2)
    register = _call("register", wire.REGISTER, 1, struct.pack("<QQ", 65_536, 16_384), number)
    too_long = _error(
        "register past the end of the file",
        frame(wire.REGISTER, struct.pack("<QQ", 0, 8192), count=1),
        "the file has 4096 bytes, but the region ends at 8192",
    )
    return [
        _hello(wire.FEATURE_REGIONS),
        register | {"descriptor_bytes": 81_920},
        too_long | {"descriptor_bytes": 4096},
        _call("put", wire.PUT, 2, put, u32(wire.OK, wire.OK)),
        _call("get", wire.GET, 2, get, u32(wire.OK, 4096, wire.OK, 1)),
        _call("get outside any region", wire.GET, 2, outside, u32(wire.BAD_BUFFER, 0) * 2),
    ]


def _cancel_steps() -> list[Step]:
    entry = _entry(KEY_A, 0, 100)
    late = frame(wire.GET | wire.REPLY, u32(wire.LATE, 0), count=1, request=3)
    return [
        _hello(wire.FEATURE_ARENA, 4096),
        _call("put", wire.PUT, 1, entry, u32(wire.OK)),
        _step("get", frame(wire.GET, entry, count=1, request=3), b"") | {"card": "hangs"},
        _step("cancel", frame(wire.CANCEL, request=3), late),
        _call("put from the late buffer", wire.PUT, 1, entry, u32(wire.NOT_STORED)),
        _call("get into the late buffer", wire.GET, 1, entry, u32(wire.MISS, 0)),
        _step("released", b"", frame(wire.RELEASED | wire.REPLY, request=3)) | {"card": "resumes"},
        _call("get again", wire.GET, 1, entry, u32(wire.OK, 100)),
    ]


def _macs() -> list[dict[str, str]]:
    secret, client, server = bytes(range(100, 132)), bytes(range(32)), bytes(range(32, 64))
    return [
        {
            "label": label,
            "secret": secret.hex(),
            "client_nonce": client.hex(),
            "server_nonce": server.hex(),
            "namespace": name,
            "mac": hmac.digest(
                secret,
                label.encode() + client + server + struct.pack("<H", len(name.encode())) + name.encode(),
                "sha256",
            ).hex(),
        }
        for name in ("default", "modèle-7b")
        for label in ("akv-hello-1", "akv-welcome-1")
    ]


def protocol_vectors() -> dict[str, Any]:
    """Return the contents of tests/vectors/protocol.json."""
    return {
        "conversations": [
            {"name": "arena", "steps": _arena_steps()},
            {"name": "inline", "steps": _inline_steps()},
            {"name": "tenants", "steps": _tenant_steps()},
            {"name": "regions", "steps": _region_steps()},
            {"name": "cancellation", "steps": _cancel_steps()},
        ],
        "stats": frame(wire.STATS, request=9).hex(),
        "macs": _macs(),
    }
