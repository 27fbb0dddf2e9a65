"""Constants, key encoding, and the framing of the handshake. core/ encodes and decodes all later frames.

The constants repeat core/wire_format.hpp, and a test compares the two.
"""

from __future__ import annotations

import json
import re
import struct
from collections.abc import Iterable, Mapping
from hashlib import blake2b
from typing import Any, NamedTuple

from akv_client.errors import ProtocolError, RequestRefusedError
from akv_client.values import Key

# Opcodes.
HELLO = 1
CANCEL = 2
REPORT = 3
PUT = 4
GET = 5
EXISTS = 6
DELETE = 7
STATS = 8
REGISTER = 9
CLEAR = 12
ANCHOR = 13
ANNOUNCE = 14
REPLY = 0x8000
RELEASED = 0x800B
ERROR = 0xFFFF

# Flags that a request carries in its header's status field.
PREFIX_ONLY = 1
ANCHORED = 2
TRAILING = 4
NO_COPY = 8
MEMORY_ONLY = 16
HISTORY = 32
TENANT = 64

# Frame statuses.
AUTH_REQUIRED = 2
AUTH_FAILED = 3
UNSUPPORTED = 5
_REFUSALS = {
    1: "BUSY",
    4: "BAD_REQUEST",
    6: "NO_MEMORY",
    8: "SHUTTING_DOWN",
    9: "TENANT_REFUSED",
}

# The miss reason of a lookup that the engine skipped. `LoadMiss` has the reasons that apply after a lookup.
LOOKUP_DECLINED = 3
# The selectors of a REPORT that count no misses. `TokenSource` has the others.
RESTORED_TOKENS = 256
PREFILL_SAVED_MS = 257

KEY_BYTES = 32
ENTRY_BYTES = 48
MAX_PREFIX_KEYS = 65_536
MAX_HELLO_BYTES = 4096
MAX_ANNOUNCEMENT_BYTES = 4096
MAX_MODEL_NAME = 96  # Characters.

MAGIC = b"AKV1"
# magic, body_len, opcode, status, count, request_id, timeout_ms, prefix_count
HEADER = struct.Struct("<4sIHHIQII")


class Reply(NamedTuple):
    """A frame from the gateway. `entries` is the header's `count`, and `body` excludes the header."""

    opcode: int
    status: int
    entries: int
    request_id: int
    body: memoryview

    @property
    def message(self) -> str:
        return str(self.body[:1024], "utf-8", "replace")

    def refusal(self, request_opcode: int) -> RequestRefusedError | None:
        """Return the error with which the gateway refused the request, or None if the request succeeded.

        Raises:
            ProtocolError: This frame is not a valid reply to `request_opcode`.
        """
        if self.opcode == request_opcode | REPLY and not self.status:
            return None
        if self.opcode in (request_opcode | REPLY, ERROR) and self.status in _REFUSALS:
            return RequestRefusedError(f"gateway replied {_REFUSALS[self.status]}: {self.message}")
        raise ProtocolError(f"opcode {request_opcode} got reply {self.opcode:#x} with status {self.status}")


def encode_frame(opcode: int, request_id: int, body: bytes = b"", count: int = 0) -> bytes:
    """Return a request of `count` entries, without flags or prefix and with the default timeout."""
    return HEADER.pack(MAGIC, len(body), opcode, 0, count, request_id, 0, 0) + body


def check_length(body: memoryview, expected: int) -> None:
    """Raise ProtocolError unless the body has `expected` bytes."""
    if len(body) != expected:
        raise ProtocolError(f"reply body has {len(body)} bytes instead of {expected}")


def encode_keys(keys: Iterable[Key]) -> bytes:
    """Return the concatenated 32-byte wire keys. Keys of any other length are hashed with BLAKE2b.

    Raises:
        TypeError: `keys` is a single key, or a key is neither a string nor bytes-like.
        ValueError: A key is empty.
    """
    if isinstance(keys, (str, bytes)):
        raise TypeError("expected a sequence of keys, not a single key")
    return b"".join(
        [key if type(key) is bytes and len(key) == KEY_BYTES else _encode_key(key) for key in keys]
    )


def _encode_key(key: Any) -> bytes:
    try:
        raw = key.encode() if isinstance(key, str) else bytes(memoryview(key))
    except TypeError:
        raise TypeError(f"a key must be bytes or str, not {type(key).__name__}") from None
    if not raw:
        raise ValueError("a key must not be empty")
    return raw if len(raw) == KEY_BYTES else blake2b(raw, digest_size=KEY_BYTES).digest()


def printable_name(text: str) -> str:
    """Return a model's name or a setting's value in the form that an ANNOUNCE frame allows."""
    # Remove the user information and query of a URL, because they may contain credentials.
    name = re.sub(r"(?<=://)[^/]*@|\?.*", "", text)
    return re.sub(r"[^!-~]", "_", name)[-MAX_MODEL_NAME:] or "unnamed"


def encode_announcement(
    fingerprints: Mapping[str, Mapping[str, str]], state: Mapping[str, object] | None = None
) -> bytes:
    """Return the body of an ANNOUNCE frame. Lines that do not fit in MAX_ANNOUNCEMENT_BYTES are omitted."""
    lines = []
    for model, parts in fingerprints.items():
        digests = " ".join(f"{part}={digest}" for part, digest in sorted(parts.items()))
        lines.append(f"{printable_name(model)} {digests}\n".encode())
    if state is not None:
        lines.append(f"{json.dumps(state)}\n".encode())
    body = b""
    for line in lines:
        if len(body) + len(line) <= MAX_ANNOUNCEMENT_BYTES:
            body += line
    return body
