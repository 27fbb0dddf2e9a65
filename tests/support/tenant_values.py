"""Values in which every byte identifies its tenant, so that a single foreign byte in a buffer is detected."""

from __future__ import annotations

import functools
import random
import zlib
from dataclasses import dataclass

# The byte that fills a buffer which must not be written. No tenant's values contain this byte or zero.
CANARY = b"\xee"

_ALPHABET_SIZE = 64
_MAX_VALUE_BYTES = 16 << 20
_OFFSETS = 1 << 20


@dataclass(frozen=True)
class Tenant:
    """A namespace whose values consist of the 64 byte values from `first_byte` on."""

    name: str
    first_byte: int

    @property
    def alphabet(self) -> bytes:
        return bytes(range(self.first_byte, self.first_byte + _ALPHABET_SIZE))

    @property
    def secret(self) -> bytes:
        return self.alphabet[:32]

    def value(self, key: bytes, size: int) -> bytes:
        """Return the value of a key, which is the same in every process."""
        assert size <= _MAX_VALUE_BYTES
        start = zlib.crc32(key) % _OFFSETS
        return _random_text(self.alphabet)[start : start + size]

    def foreign_bytes(self, buffer: bytes | memoryview) -> int:
        """Count the bytes that are neither this tenant's nor the canary.

        Zeros also count, because the gateway zeroes the data that it could not verify.
        """
        return len(bytes(buffer).translate(None, self.alphabet + CANARY))


ALICE = Tenant("alice", 0x40)
BOB = Tenant("bob", 0x80)
TENANTS = {tenant.name: tenant for tenant in (ALICE, BOB)}


def fill_with_canary(buffer: memoryview) -> None:
    buffer[:] = CANARY * len(buffer)


def written_bytes(buffer: memoryview) -> int:
    """Count the bytes that are no longer the canary."""
    return len(buffer) - bytes(buffer).count(CANARY)


@functools.cache
def _random_text(alphabet: bytes) -> bytes:
    noise = random.Random(alphabet).randbytes(_MAX_VALUE_BYTES + _OFFSETS)
    return noise.translate(alphabet * (256 // len(alphabet)))
