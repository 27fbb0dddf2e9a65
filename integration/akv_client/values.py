"""Argument and result types of the client's calls."""

from enum import IntEnum
from typing import Any, NamedTuple, TypeAlias

Key: TypeAlias = bytes | str
"""A non-empty block hash. Strings are encoded as UTF-8. A key that is not 32 bytes is hashed to 32 bytes."""

Buffer: TypeAlias = Any
"""A contiguous CPU tensor or object with the buffer protocol. Python 3.10 has no static type for these."""

Value: TypeAlias = Buffer | list[Buffer] | tuple[Buffer, ...]
"""A contiguous buffer or CPU tensor, or a list of them that is stored as their concatenation."""

MEMORY_CARD = 0xFFFFFFFF
"""Stands for the gateway's memory tier wherever a card's id is expected. No card has this id."""


class Status(IntEnum):
    """Outcome of reading or writing one key.

    Attributes:
        OK: The value was read or stored.
        MISS: The key is not stored, or no valid value arrived in time.
        NOT_STORED: The write failed or was not confirmed in time.
        TOO_LARGE: The value exceeds the gateway's `max_value_size`, or half of a card. While other
            namespaces fill the card, the limit is half of this namespace's share.
        TOO_SMALL: The buffer is shorter than the stored value.
    """

    OK = 0
    MISS = 1
    NOT_STORED = 2
    TOO_LARGE = 3
    TOO_SMALL = 5


class LoadMiss(IntEnum):
    """The reason why an engine computes blocks although a lookup found them.

    Attributes:
        DECLINED: Computing was expected to be faster than loading.
        FAILED: The blocks, or an earlier block of the prompt, failed to load.
        UNUSABLE: The engine cannot resume from the blocks, for example because a recurrent state is missing.
    """

    DECLINED = 4
    FAILED = 5
    UNUSABLE = 6


class TokenSource(IntEnum):
    """The place from which an engine got the KV of a prompt's token.

    Attributes:
        ENGINE: The engine's own caches, or another connector.
        MEMORY: The gateway's memory tier.
        OWN_CARD: A card that `Request.own_card` stands for.
        OTHER_CARD: Any other card. It counts as a peer's card if the gateway has peers.
        COMPUTED: The engine computed the token.
    """

    ENGINE = 258
    MEMORY = 259
    OWN_CARD = 260
    OTHER_CARD = 261
    COMPUTED = 262


class GetResult(NamedTuple):
    """Outcome of reading one key. `length` is the value's size in bytes for OK and TOO_SMALL, otherwise 0."""

    status: Status
    length: int
