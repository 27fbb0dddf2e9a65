"""Reference implementation of card key derivation. Test vectors check that the dataplane agrees."""

from __future__ import annotations

from hashlib import blake2b
from typing import Final

from controlplane.model.slots import LAYOUT_VERSION

NO_SECRET: Final = bytes(32)


def db_index(engine_key: bytes, num_dbs: int) -> int:
    """Return the key-space partition of a block, from 0 to `num_dbs` - 1."""
    return int.from_bytes(engine_key[:4], "little") % num_dbs


def card_key(namespace: str, engine_key: bytes, num_dbs: int, secret: bytes = NO_SECRET) -> bytes:
    """Derive the 16-byte key under which a block is stored on a card.

    The key is BLAKE2b-128, keyed with the namespace secret, over length-prefixed fields. Lengths and integers
    are little-endian u32.

    Raises:
        ValueError: `engine_key` or `secret` is not 32 bytes long.
    """
    if len(engine_key) != 32 or len(secret) != 32:
        raise ValueError(f"engine key and secret have 32 bytes, not {len(engine_key)} and {len(secret)}")
    fields = (
        b"akv-key-1",
        LAYOUT_VERSION.to_bytes(4, "little"),
        namespace.encode(),
        num_dbs.to_bytes(4, "little"),
        db_index(engine_key, num_dbs).to_bytes(4, "little"),
        engine_key,
    )
    message = b"".join(len(field).to_bytes(4, "little") + field for field in fields)
    return blake2b(message, digest_size=16, key=secret).digest()
