"""The interface between the worker and a system's client."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable

from bench.failures.workload import BLOCK_BYTES, BLOCKS, CONVERSATION_BYTES, CONVERSATIONS

# There are enough memory slots even if every request during the longest fault stalls.
SLOTS = 7 * CONVERSATIONS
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
    def load(self, keys: list[bytes], slot: int, after_lookup: Callable[[], None]) -> int:
        """Look up and read the stored prefix. Call `after_lookup` between the two steps, even on a miss.

        Returns:
            The number of leading blocks that arrived.
        """

    @abstractmethod
    def store(self, keys: list[bytes], slot: int) -> bool:
        """Write the blocks that are not stored yet, and return True if all blocks are then stored."""

    def locate(self, _key: bytes, /) -> str | None:
        """Return the name of the node or nodes that store a block, or None.

        Systems with several nodes override this method.
        """
        return "server"

    def remove(self, keys: list[bytes]) -> None:  # noqa: B027 - a single node has no surplus
        """Delete a conversation that exceeds its node's share."""
