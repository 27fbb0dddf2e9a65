"""Vectors of card keys and of the envelopes around values (docs/internals/protocol.md)."""

from __future__ import annotations

import math
import random
import struct
from hashlib import blake2b
from typing import Any

from tools.vectors.frames import u32


def crc32c(data: bytes) -> int:
    """CRC-32C, bit by bit."""
    crc = 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ (0x82F63B78 if crc & 1 else 0)
    return crc ^ 0xFFFFFFFF


def field(data: bytes) -> bytes:
    """Prefix `data` with its length as a u32."""
    return u32(len(data)) + data


def card_key(label: bytes, namespace: str, secret: bytes, num_dbs: int, key: bytes, *extra: int) -> bytes:
    """The card key of a value (`akv-key-1`) or of a further fragment (`akv-segment-1`)."""
    db = int.from_bytes(key[:4], "little") % num_dbs
    parts = [label, u32(1), namespace.encode(), u32(num_dbs), u32(db), key, *map(u32, extra)]
    return blake2b(b"".join(map(field, parts)), digest_size=16, key=secret).digest()


def namespace_id(namespace: str) -> bytes:
    """Return the namespace id that envelopes carry."""
    return blake2b(b"akv-ns-1\0" + namespace.encode(), digest_size=16).digest()[:4]


def envelope(namespace: str, key: bytes, value: bytes, index: int, count: int, parent: bytes) -> bytes:
    """Build the envelope of fragment `index` of `count`, with the parent card key `parent` and no flags."""
    fixed = struct.pack("<IBBHH6s", 0x45564B41, 2, 0, index, count, parent)
    body = fixed + key + namespace_id(namespace) + struct.pack("<II", len(value), crc32c(value))
    return body + u32(crc32c(body))


def split(total: int, max_payload: int) -> list[tuple[int, int]]:
    """Return the (start, end) offsets of each fragment of a value of `total` bytes."""
    if total <= max_payload:
        return [(0, total)]
    count = -(-total // (max_payload // 4096 * 4096))
    pages = math.ceil(total / count / 4096)
    each = pages * 4096
    return [(start, min(start + each, total)) for start in range(0, total, each)]


def envelope_vectors() -> dict[str, Any]:
    """Return the contents of tests/vectors/envelope.json."""
    rng = random.Random(20260711)
    secret = bytes(range(100, 132))
    values = [
        _value("default", bytes(32), rng.randbytes(32), rng.randbytes(1), 65536),
        _value("default", bytes(32), rng.randbytes(32), rng.randbytes(100), 65536),
        _value("modèle-7b", secret, rng.randbytes(32), rng.randbytes(4096), 4096),
        _value("modèle-7b", secret, rng.randbytes(32), rng.randbytes(9000), 4096),
        _value("default", bytes(32), rng.randbytes(32), rng.randbytes(12_288), 5000),
    ]
    splits = [
        _split_case(1, 4096),
        _split_case(4096, 4096),
        _split_case(4097, 4096),
        _split_case(3 << 20, 1 << 20),
        _split_case((3 << 20) + 1, 1 << 20),
        _split_case(10 << 20, 4 << 20),
    ]
    return {"values": values, "splits": splits}


def _value(namespace: str, secret: bytes, key: bytes, value: bytes, max_payload: int) -> dict[str, Any]:
    """Return the vector for `value` on a card whose values have at most `max_payload` bytes of payload."""
    parts = split(len(value), max_payload)
    count = len(parts)
    card_keys = [card_key(b"akv-key-1", namespace, secret, 128, key)] + [
        card_key(b"akv-segment-1", namespace, secret, 128, key, index, count, len(value), crc32c(value))
        for index in range(1, count)
    ]
    parents = [bytes(16), *card_keys[1:]]
    fragments = [
        {
            "card_key": card_keys[index].hex(),
            "parent": parents[index - 1].hex(),
            "envelope": envelope(namespace, key, value, index, count, parents[index - 1]).hex(),
            "start": start,
            "end": end,
        }
        for index, (start, end) in enumerate(parts)
    ]
    return {
        "namespace": namespace,
        "secret": secret.hex(),
        "num_dbs": 128,
        "engine_key": key.hex(),
        "max_value_bytes": max_payload + 64,
        "value": value.hex(),
        "fragments": fragments,
    }


def _split_case(total: int, max_payload: int) -> dict[str, Any]:
    fragments = [list(part) for part in split(total, max_payload)]
    return {"total": total, "max_value_bytes": max_payload + 64, "fragments": fragments}
