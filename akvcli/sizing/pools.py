"""Estimates the reads that host pools of several sizes spare the cards."""

from __future__ import annotations

from dataclasses import dataclass

from akv_client.host_memory.budget import POOL_FRACTION, automatic_bytes

# As in a server with eight GPUs and 2 TiB.
DEFAULT_MEMORY_PER_GPU = 256 << 30
_POOL_FACTORS = (1, 2, 4, 8)


@dataclass(frozen=True)
class Pool:
    """The prediction for one size of the engines' pools, in front of the suggested cards.

    Attributes:
        memory_bytes: The share of its host's memory that one engine has, or needs for this pool.
        pool_bytes: The size of one engine's pool.
        hit_share: The share of the hit tokens that need no card.
        read_bytes_per_s: The mean reads that are left for the cards.
    """

    memory_bytes: int
    pool_bytes: int
    hit_share: float
    read_bytes_per_s: float


def pool_sizes(memory_bytes: int) -> dict[int, int]:
    """Map an engine's default pool, and a few larger pools, to the host memory for each. All are in bytes."""
    pools = [factor * automatic_bytes(memory_bytes) for factor in _POOL_FACTORS]
    return {pool: max(memory_bytes, int(pool / POOL_FRACTION)) for pool in pools}
