"""The interface between the worker and a system's client."""

from __future__ import annotations

from abc import ABC, abstractmethod

from bench.failures.workload import BLOCK_BYTES, BLOCKS, CONVERSATION_BYTES, WORKING_SET

# A failed transfer may still access its memory, so a slot is reused only two passes later.
SLOTS = 2 * len(WORKING_SET)
MEMORY_BYTES = SLOTS * CONVERSATION_BYTES


class PrefixCache(ABC):
    """A cache as an engine uses it. Thread-safe.

    Attributes:
        memory: Stands in for an engine's host memory. It has `SLOTS` slots of one conversation each.
    """

    memory: memoryview

    def buffers(self, slot: int) -> list[memoryview]:
        blocks = range(slot * BLOCKS, (slot + 1) * BLOCKS)
        return [self.memory[block * BLOCK_BYTES : (block + 1) * BLOCK_BYTES] for block in blocks]

    @abstractmethod
    def load(self, keys: list[bytes], slot: int) -> int:
        """Look up the stored prefix and read it. Returns the number of leading blocks that arrived."""

    @abstractmethod
    def store(self, keys: list[bytes], slot: int) -> bool:
        """Write a conversation, and return True if all of it was stored."""
