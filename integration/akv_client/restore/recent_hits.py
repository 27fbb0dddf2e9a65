"""Tracks restores for SGLang and LMCache, which hide their requests and prefill rate from a connector.

There is no I/O and no clock here. Times are in seconds.
"""

from __future__ import annotations

import math
import threading
from collections import OrderedDict
from collections.abc import Sequence

from akv_client.connector_options import ConnectorOptions
from akv_client.transfer.card_queue import TRICKLE_TOKENS_PER_SECOND, Outcome
from akv_client.values import LoadMiss

# Slow on purpose: loading frees the GPU, so it wins when in doubt.
_ASSUMED_PREFILL_TOKENS_PER_SECOND = 5000


def max_load_wait(options: ConnectorOptions, tokens: int) -> float:
    """Return the expected wait above which `tokens` are recomputed, or infinity with `always_load`."""
    if options.always_load:
        return math.inf
    return 2 * options.io_timeout + tokens / _ASSUMED_PREFILL_TOKENS_PER_SECOND


def miss_reason(outcome: Outcome | None) -> LoadMiss:
    """Return the reason for the blocks that a load with this outcome did not deliver."""
    return LoadMiss.DECLINED if outcome is Outcome.SHED else LoadMiss.FAILED


class Restore:
    """Progress of one lookup's hit, which the engine may load in many calls. Not thread-safe.

    Args:
        card: The id of the card with the hit.
        blocks: The length of the hit.
    """

    def __init__(self, card: int, blocks: int = 0) -> None:
        self.card = card
        self.blocks = blocks
        self._abandoned = 0
        self._tokens = 0
        self._seconds = 0.0

    def record(self, tokens: int, seconds: float) -> None:
        """Note the progress and the duration of one call."""
        self._tokens += tokens
        self._seconds += seconds

    def abandon(self, blocks: int) -> int:
        """Give up the hit's last `blocks`.

        Returns:
            The number of blocks that no earlier call gave up, so that each miss is counted once.
        """
        added = max(0, min(blocks, self.blocks) - self._abandoned)
        self._abandoned += added
        return added

    def check_pace(self, options: ConnectorOptions, tokens_left: int) -> bool:
        """Decide if the rest of the hit is worth waiting for, at the pace that `record` has seen.

        It judges once per `io_timeout` of loading, and then starts a new measurement.

        Args:
            options: The connector's options.
            tokens_left: The tokens of the hit that have not arrived.

        Returns:
            False if the engine should recompute them.
        """
        if self._seconds < options.io_timeout:
            return True
        pace = self._tokens / self._seconds
        self._tokens = 0
        self._seconds = 0
        trickle_seconds = options.io_timeout + tokens_left / TRICKLE_TOKENS_PER_SECOND
        return tokens_left <= pace * min(trickle_seconds, max_load_wait(options, tokens_left))


class RecentHits:
    """Thread-safe record of the `capacity` blocks that lookups have found most recently."""

    def __init__(self, capacity: int = 1 << 17) -> None:
        self._capacity = capacity
        self._lock = threading.Lock()
        self._blocks: OrderedDict[bytes, tuple[Restore, int]] = OrderedDict()

    def record(self, hashes: Sequence[bytes], card: int) -> None:
        """Remember one hit, given its block hashes in prompt order and the id of its card."""
        restore = Restore(card, len(hashes))
        with self._lock:
            for following, block in enumerate(reversed(hashes)):
                self._blocks[block] = (restore, following)
                self._blocks.move_to_end(block)
            while len(self._blocks) > self._capacity:
                self._blocks.popitem(last=False)

    def find(self, block: bytes) -> tuple[Restore, int]:
        """Find the latest hit that contained a block hash.

        Returns:
            The hit and the number of its blocks after this one. An unknown hash gets an empty hit on card 0.
        """
        with self._lock:
            return self._blocks.get(block) or (Restore(0), 0)
