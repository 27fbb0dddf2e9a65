"""The data that every system stores, and the outcome of a request. Standard library only."""

from __future__ import annotations

import hashlib
import operator
import random
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache

BLOCK_BYTES = 128 << 10
BLOCKS = 8  # Per conversation.
CONVERSATION_BYTES = BLOCKS * BLOCK_BYTES
CONVERSATIONS = 60
# The interval between two requests for a conversation. It is longer than Mooncake's read lease, because a
# lease delays Mooncake's drain.
TURN_SECONDS = 15.0
NODES = 3
NODE_BYTES = 96 << 20  # Two nodes have the capacity for two replicas of every conversation.


@dataclass(frozen=True)
class Outcome:
    """One request for a conversation.

    Attributes:
        started: The start time, from `time.monotonic()`, which is comparable between processes.
        ended: The completion time, from the same clock.
        blocks: The number of leading blocks that the system reported as transferred.
        wrong_bytes: The bytes of those blocks that differ from what was stored.
    """

    started: float
    ended: float
    blocks: int
    wrong_bytes: int = 0


def block_keys(conversation: int) -> list[bytes]:
    return [hashlib.sha256(b"%d/%d" % (conversation, position)).digest() for position in range(BLOCKS)]


@lru_cache(CONVERSATIONS * BLOCKS)
def block_value(key: bytes) -> bytes:
    return random.Random(key).randbytes(BLOCK_BYTES)


def count_wrong_bytes(key: bytes, value: bytes) -> int:
    expected = block_value(key)
    return 0 if value == expected else sum(map(operator.ne, value, expected))


def select_evenly(locations: Mapping[int, str], nodes: int) -> list[int] | None:
    """Choose `CONVERSATIONS` conversations, taking one from each node in turn.

    Args:
        locations: The node of each stored conversation.
        nodes: The number of nodes.

    Returns:
        The chosen conversations, or None if a node stores less than its share.
    """
    by_node: dict[str, list[int]] = {}
    for conversation, node in locations.items():
        by_node.setdefault(node, []).append(conversation)
    selected = [conversation for row in zip(*by_node.values(), strict=False) for conversation in row]
    if len(by_node) != nodes or len(selected) < CONVERSATIONS:
        return None
    return selected[:CONVERSATIONS]


def hit_percent(outcomes: Sequence[Outcome], deadline: float = float("inf")) -> float:
    """Return the share of the requested blocks that arrived before a `time.monotonic()` value."""
    return 100 * sum(each.blocks for each in outcomes if each.ended < deadline) / (BLOCKS * len(outcomes))
