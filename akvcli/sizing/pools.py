"""Estimates the reads that host pools of several sizes spare the cards."""

from __future__ import annotations

from dataclasses import dataclass

from akv_client.host_memory.budget import automatic_bytes

# As in a server with eight GPUs and 2 TiB.
DEFAULT_MEMORY_PER_GPU = 256 << 30
_MEMORY_FACTORS = (1, 2, 4, 8)


@dataclass(frozen=True)
class Pool:
    """The prediction for one size of the engines' pools, in front of the suggested cards.

    Attributes:
        memory_bytes: One engine's share of its host's memory.
        pool_bytes: The pool that the connector then chooses.
        hit_share: The share of the hit tokens that need no card.
        read_bytes_per_s: The mean reads that are left for the cards.
    """

    memory_bytes: int
    pool_bytes: int
    hit_share: float
    read_bytes_per_s: float


def pool_sizes(memory_bytes: int) -> dict[int, int]:
    """Return one engine's pool in bytes by its share of host memory, for this share and a few larger ones."""
    return {factor * memory_bytes: automatic_bytes(factor * memory_bytes) for factor in _MEMORY_FACTORS}
