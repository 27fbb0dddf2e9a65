"""Finds the position up to which the cards can restore a prompt, with few requests to the gateway."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import islice

from akv_client.transfer.block_store import BlockStore
from akv_client.vllm.chunks.geometry import Geometry, Span, round_down

_FIRST_SCAN_CHECKPOINTS = 8
# The fraction of `lookup_timeout` that is reserved for finding a checkpoint. If the prefix lookup used all of
# the time, a hybrid model would have no checkpoint from which to resume.
_CHECKPOINT_TIME_FRACTION = 1 / 4


@dataclass(frozen=True)
class Found:
    """The result of a lookup. Positions are in tokens.

    Attributes:
        prefix: The position up to which all chunks of the full-attention groups are stored.
        hit: The last position from which the request can resume. For a hybrid model, this is the last stored
            checkpoint within `prefix`.
        card: The id of the card that stores the hit, or 0 if unknown.
    """

    prefix: int = 0
    hit: int = 0
    card: int = 0


async def look_up(store: BlockStore, geometry: Geometry, hashes: Sequence[bytes], limit: int) -> Found:
    """Look up a prompt within `lookup_timeout`. Run this coroutine with `store.submit`.

    Args:
        store: The connection to the gateway.
        geometry: The engine's division of prompts into chunks.
        hashes: The prompt's chunk hashes.
        limit: The last position at which the request may resume.

    Returns:
        The stored part of the prompt. A chunk counts as a miss if the gateway does not reply in time.
    """
    timeout = store.options.lookup_timeout
    deadline = time.monotonic() + timeout
    reserve = timeout * _CHECKPOINT_TIME_FRACTION if geometry.needs_checkpoints else 0
    prefix, card = await _match_prefix(store, geometry, hashes, deadline - reserve)
    hit = min(prefix, round_down(limit, geometry.chunk_tokens))
    if geometry.needs_checkpoints:
        hit, checkpoint_card = await _find_checkpoint(store, geometry, hashes, hit, deadline)
        card = card or checkpoint_card
    full_groups = [number for number, group in geometry.groups.items() if not group.is_trailing]
    if full_groups and not any(geometry.slices[number] for number in full_groups):
        # All full attention is on other nodes, so only the checkpoint shows how far the prefix is stored.
        prefix = hit
    return Found(prefix, hit, card)


async def _match_prefix(
    store: BlockStore, geometry: Geometry, hashes: Sequence[bytes], deadline: float
) -> tuple[int, int]:
    """Return the length in tokens of the prefix stored for all full-attention groups, and its card."""
    spans = geometry.prefix(0, len(hashes) * geometry.chunk_tokens)
    if not any(geometry.slices[span.group] for span in spans):
        return len(hashes) * geometry.chunk_tokens, 0
    chunks = [chunk for same_end in zip(*map(geometry.chunks, spans), strict=True) for chunk in same_end]
    keys = geometry.keys(hashes, chunks)
    reply = await store.match_prefix(keys, deadline)
    count = reply.value // (len(keys) // len(hashes))
    store.stats.record("lookup_blocks", len(chunks))
    store.stats.record("hit_blocks", count * len(spans))
    return count * geometry.chunk_tokens, reply.card


async def _find_checkpoint(
    store: BlockStore, geometry: Geometry, hashes: Sequence[bytes], last: int, deadline: float
) -> tuple[int, int]:
    """Return the position and card of the latest stored checkpoint up to `last`, or (0, 0) if none is found.

    The search goes backwards from `last`, in batches of increasing size.
    """
    positions = range(last, 0, -geometry.chunk_tokens)
    batch_size = _FIRST_SCAN_CHECKPOINTS
    while positions and time.monotonic() < deadline:
        needed = {end: _chunks_of_checkpoint(geometry, end) for end in positions[:batch_size]}
        chunks = sorted({chunk for checkpoint in needed.values() for chunk in checkpoint})
        reply = await store.exists(geometry.keys(hashes, chunks), deadline)
        answers = iter(reply.value)
        by_slice = {chunk: list(islice(answers, len(geometry.slices[chunk.group]))) for chunk in chunks}
        stored = {chunk for chunk, slices in by_slice.items() if all(slices)}
        store.stats.record("lookup_blocks", len(chunks))
        store.stats.record("hit_blocks", len(stored))
        for end, checkpoint in needed.items():
            if stored.issuperset(checkpoint):
                return end, reply.card
        positions = positions[batch_size:]
        batch_size *= 4
    return 0, 0


def _chunks_of_checkpoint(geometry: Geometry, end: int) -> list[Span]:
    return [chunk for span in geometry.checkpoint(0, end) for chunk in geometry.chunks(span)]
