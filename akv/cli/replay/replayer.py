"""Loads and stores prompts as an engine does, and verifies every loaded byte."""

from __future__ import annotations

import random
import time
from collections.abc import Hashable, Iterable, Sequence
from dataclasses import asdict, dataclass
from hashlib import blake2b
from itertools import takewhile

from akv_client import Client, Status

MIN_BLOCK_BYTES = 64
MAX_BLOCK_BYTES = 1 << 20
_NOISE = random.Random(0).randbytes(2 * MAX_BLOCK_BYTES)
_ERROR_COUNTERS = ("unavailable", "deadlines", "refused", "protocol_errors")

Prompt = Sequence[bytes]


def block_value(key: bytes, size: int) -> bytes:
    """Derive a block's content from its key, so that a swapped or shifted block is detected."""
    digest = blake2b(key, digest_size=MIN_BLOCK_BYTES).digest()
    offset = int.from_bytes(digest[:4], "little") % MAX_BLOCK_BYTES
    return digest + _NOISE[offset : offset + size - len(digest)]


def unlimited_cache_hits(prompts: Iterable[Sequence[Hashable]]) -> list[int]:
    """Return the number of leading blocks of each prompt that a single unlimited cache would hit.

    Args:
        prompts: The block keys of each prompt, in arrival order.
    """
    stored: set[Hashable] = set()
    hits = []
    for keys in prompts:
        hits.append(len(list(takewhile(stored.__contains__, keys))))
        stored.update(keys)
    return hits


@dataclass
class ReplayStats:
    """Totals over one or more requests.

    Attributes:
        blocks: Blocks in the prompts.
        matched_blocks: Blocks that the lookup reported as present.
        hit_blocks: Matched blocks that were read back correctly.
        wrong_blocks: Blocks that were returned as hits with the wrong content.
        client_errors: Calls that failed as a whole, for example on a timeout.
    """

    requests: int = 0
    blocks: int = 0
    matched_blocks: int = 0
    hit_blocks: int = 0
    wrong_blocks: int = 0
    put_blocks: int = 0
    stored_blocks: int = 0
    client_errors: int = 0
    get_seconds: float = 0.0
    put_seconds: float = 0.0

    @property
    def hit_ratio(self) -> float:
        return self.hit_blocks / max(self.blocks, 1)

    @property
    def unread_blocks(self) -> int:
        """Matched blocks that the GET then missed, after an eviction or a card error."""
        return self.matched_blocks - self.hit_blocks - self.wrong_blocks

    def add(self, other: ReplayStats) -> None:
        for name, value in vars(other).items():
            setattr(self, name, getattr(self, name) + value)

    def summary(self, block_bytes: int) -> dict[str, float]:
        """Return all totals, plus the hit ratio and the throughput during calls in 10^6 bytes/s."""
        return asdict(self) | {
            "hit_ratio": self.hit_ratio,
            "unread_blocks": self.unread_blocks,
            "get_mb_per_s": round(self.hit_blocks * block_bytes / 1e6 / (self.get_seconds or 1), 1),
            "put_mb_per_s": round(self.stored_blocks * block_bytes / 1e6 / (self.put_seconds or 1), 1),
        }


class Replayer:
    """Serves one prompt at a time, and accumulates the results in `totals`. Not thread-safe.

    Args:
        client: The connection, which the caller closes.
        block_bytes: The size of every value, from `MIN_BLOCK_BYTES` to `MAX_BLOCK_BYTES`.
    """

    def __init__(self, client: Client, block_bytes: int) -> None:
        self.client = client
        self.block_bytes = block_bytes
        self.totals = ReplayStats()

    def serve(self, keys: Prompt, *, store: bool = True) -> ReplayStats:
        """Look up, load and verify a prompt's cached prefix, and store the remaining blocks, synchronously.

        Args:
            keys: The prompt's block keys in order.
            store: Whether to store the blocks that were not loaded.

        Returns:
            The counts of this request, which are also added to `totals`.
        """
        errors_before = self._client_errors()
        stats = ReplayStats(requests=1, blocks=len(keys), matched_blocks=self.client.match_prefix(keys))
        loaded = self._load(keys[: stats.matched_blocks], stats)
        if store and loaded < len(keys):
            values = [block_value(key, self.block_bytes) for key in keys[loaded:]]
            started = time.perf_counter()
            statuses = self.client.put(keys[loaded:], values, prefix=keys[:loaded])
            stats.put_seconds = time.perf_counter() - started
            stats.put_blocks = len(statuses)
            stats.stored_blocks = statuses.count(Status.OK)
        stats.client_errors = self._client_errors() - errors_before
        self.totals.add(stats)
        return stats

    def _load(self, keys: Prompt, stats: ReplayStats) -> int:
        """Read and verify blocks, and return the length of the usable prefix."""
        buffers = [bytearray(self.block_bytes) for _ in keys]
        started = time.perf_counter()
        results = self.client.get(keys, buffers)
        stats.get_seconds = time.perf_counter() - started
        correct = [
            result.status == Status.OK
            and result.length == len(buffer)
            and buffer == block_value(key, len(buffer))
            for key, buffer, result in zip(keys, buffers, results, strict=True)
        ]
        stats.hit_blocks = sum(correct)
        stats.wrong_blocks = sum(result.status == Status.OK for result in results) - stats.hit_blocks
        return [*correct, False].index(False)

    def _client_errors(self) -> int:
        counters = self.client.counters
        return sum(counters[name] for name in _ERROR_COUNTERS)
