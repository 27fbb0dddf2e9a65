"""Finds the position up to which the cards can restore a prompt, with few requests to the gateway."""

from __future__ import annotations

import math
import re
import time
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import compress, islice, takewhile
from typing import NamedTuple

from akv_client.transfer.block_store import BlockStore
from akv_client.transfer.tasks import completion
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
        card: The id of the card that stores the end of the hit, or 0 if unknown. The memory tier does not
            count as a card here.
        own_prefix: Like `prefix`, if no peer is read.
        own_hit: Like `hit`, if no peer is read.
        own_card: The id of the card that stores `own_hit`.
        in_memory: The parts of `prefix` that the gateway's memory tier has, in order and not adjacent.
        memory_limit: `hit`, or one chunk less if the memory tier lacks the hit's checkpoint.
        memory_checkpoint: Like `hit` of a hybrid model, if no card is read.
    """

    prefix: int = 0
    hit: int = 0
    card: int = 0
    own_prefix: int = 0
    own_hit: int = 0
    own_card: int = 0
    in_memory: tuple[range, ...] = ()
    memory_limit: int = 0
    memory_checkpoint: int = 0

    @property
    def checkpoints(self) -> tuple[int, ...]:
        """The positions at which a hybrid model can resume, depending on the sources that it reads."""
        return self.memory_checkpoint, self.own_hit, self.hit

    def memory_prefix(self, start: int) -> int:
        """Return the first position from `start` on whose chunk the memory tier lacks."""
        return next((part.stop for part in self.in_memory if start in part), start)

    def memory_hit(self, start: int) -> int:
        """Return the position up to which a load that begins at `start` reads only the memory tier."""
        return min(self.memory_prefix(start), self.memory_limit)


class Prompt(NamedTuple):
    """The arguments `hashes`, `limit` and `tenant` of `look_up`, and the prompt's latest result."""

    hashes: Sequence[bytes]
    limit: int
    found: Found
    tenant: str | None = None


async def look_up(
    store: BlockStore, geometry: Geometry, hashes: Sequence[bytes], limit: int, tenant: str | None = None
) -> Found:
    """Look up a prompt within `lookup_timeout`. Run this coroutine with `store.submit`.

    Args:
        store: The connection to the gateway.
        geometry: The engine's division of prompts into chunks.
        hashes: The prompt's chunk hashes.
        limit: The last position at which the request may resume.
        tenant: The request's tenant, if it has one.

    Returns:
        The stored part of the prompt. A chunk counts as a miss if the gateway does not reply in time.
    """
    deadline = time.monotonic() + store.options.lookup_timeout
    return await _extend(store.for_tenant(tenant), geometry, Prompt(hashes, limit, Found()), deadline)


async def look_up_again(store: BlockStore, geometry: Geometry, prompts: Sequence[Prompt]) -> list[Found]:
    """Add the chunks that have been stored since the prompts' earlier lookups, within `lookup_timeout`.

    If nothing was stored, this takes one round trip, with one request per tenant. The gateway's hit ratio
    counts only the newly found chunks, so that a prompt's misses count once however long the prompt waits.

    Returns:
        One result per prompt, which is never shorter than the earlier result.
    """
    deadline = time.monotonic() + store.options.lookup_timeout
    by_tenant: dict[str | None, list[Prompt]] = defaultdict(list)
    for prompt in prompts:
        by_tenant[prompt.tenant].append(prompt)
    refreshes = {
        tenant: store.submit(_refresh(store.for_tenant(tenant), geometry, of_tenant, deadline))
        for tenant, of_tenant in by_tenant.items()
    }
    results = {tenant: iter(await completion(refresh)) for tenant, refresh in refreshes.items()}
    return [next(results[prompt.tenant]) for prompt in prompts]


async def _refresh(
    store: BlockStore, geometry: Geometry, prompts: Sequence[Prompt], deadline: float
) -> list[Found]:
    """Do the work of `look_up_again` for the prompts of the tenant of `store`."""
    probes = [_probe_keys(geometry, prompt) for prompt in prompts]
    keys = list(dict.fromkeys(key for probe in probes for key in probe))
    answers = (await store.exists(keys, deadline)).value if keys else []
    stored = set(compress(keys, answers))
    lookups = {
        index: store.submit(_extend_by_stored(store, geometry, prompts[index], deadline))
        for index, probe in enumerate(probes)
        if stored.intersection(probe)
    }
    results = [prompt.found for prompt in prompts]
    for index, lookup in lookups.items():
        results[index] = await completion(lookup)
    return results


def _probe_keys(geometry: Geometry, prompt: Prompt) -> list[bytes]:
    """Return a key of the first missing chunk, and a key of each checkpoint that would lengthen the hit."""
    hashes, limit, found, _ = prompt
    size = geometry.chunk_tokens
    length = len(hashes) * size
    keys = geometry.keys(hashes, geometry.prefix(found.prefix, min(found.prefix + size, length)))[:1]
    # Without such a key, the prefix is complete, or all full attention is on other nodes.
    last = min(found.prefix if keys else length, limit)
    for end in range(found.hit + size, last + 1, size):
        keys += geometry.keys(hashes, geometry.checkpoint(end - size, end))[:1]
    return keys


async def _extend_by_stored(store: BlockStore, geometry: Geometry, prompt: Prompt, deadline: float) -> Found:
    """Call `_extend` without the missing chunks, which a prefix lookup would count as misses again."""
    hashes = prompt.hashes
    known = prompt.found.prefix // geometry.chunk_tokens
    if keys := geometry.prefix_keys(hashes[known:]):
        reply = await store.exists(keys, deadline)
        keys_per_hash = len(keys) // (len(hashes) - known)
        hashes = hashes[: known + sum(takewhile(bool, reply.value)) // keys_per_hash]
    return await _extend(store, geometry, prompt._replace(hashes=hashes), deadline)


async def _extend(store: BlockStore, geometry: Geometry, prompt: Prompt, deadline: float) -> Found:
    """Look up the part of a prompt that follows `prompt.found`."""
    reserve = store.options.lookup_timeout * _CHECKPOINT_TIME_FRACTION if geometry.needs_checkpoints else 0
    found = await _match_prefix(store, geometry, prompt, deadline - reserve)
    last = min(found.prefix, round_down(prompt.limit, geometry.chunk_tokens))
    if geometry.needs_checkpoints:
        found = await _find_checkpoints(store, geometry, Prompt(prompt.hashes, last, found), deadline)
    else:
        found = replace(found, hit=last, memory_limit=last, own_hit=min(last, found.own_prefix))
    full_groups = [number for number, group in geometry.groups.items() if not group.is_trailing]
    if full_groups and not any(geometry.slices[number] for number in full_groups):
        # All full attention is on other nodes, so only the checkpoint shows how far the prefix is stored.
        found = replace(found, prefix=found.hit)
    is_local = found.own_card and found.own_hit == found.hit
    return replace(found, card=found.own_card) if is_local else found


async def _match_prefix(store: BlockStore, geometry: Geometry, prompt: Prompt, deadline: float) -> Found:
    """Return `prompt.found` with the prefixes stored for all full-attention groups, and their cards."""
    found = prompt.found
    hashes = prompt.hashes[found.prefix // geometry.chunk_tokens :]
    keys = geometry.prefix_keys(hashes)
    is_local = found.own_prefix >= found.prefix
    if not keys:
        length = len(prompt.hashes) * geometry.chunk_tokens
        own_prefix = length if is_local else found.own_prefix
        in_memory = (range(length),) if store.client.has_memory_tier else ()
        return replace(found, prefix=length, own_prefix=own_prefix, in_memory=in_memory)
    reply = await store.match_prefix(keys, deadline)
    keys_per_position = len(keys) // len(hashes)
    count = reply.value // keys_per_position
    own_count = reply.own_prefix // keys_per_position if is_local else 0
    groups = len(geometry.prefix(0, 1))
    store.stats.record("lookup_blocks", len(hashes) * groups)
    store.stats.record("hit_blocks", count * groups)
    return replace(
        found,
        prefix=found.prefix + count * geometry.chunk_tokens,
        card=reply.other_card or found.card,
        own_prefix=found.own_prefix + own_count * geometry.chunk_tokens,
        own_card=reply.own_card or found.own_card,
        in_memory=_add_memory_chunks(found, reply.memory_keys, keys_per_position, geometry.chunk_tokens),
    )


def _add_memory_chunks(
    found: Found, flags: bytes, keys_per_position: int, chunk_tokens: int
) -> tuple[range, ...]:
    """Return `found.in_memory` with the chunks after `found.prefix` for which all `flags` are set."""
    parts = list(found.in_memory)
    for run in re.finditer(b"\1+", flags):
        start = found.prefix + math.ceil(run.start() / keys_per_position) * chunk_tokens
        stop = found.prefix + run.end() // keys_per_position * chunk_tokens
        if parts and parts[-1].stop == start:
            start = parts.pop().start
        if start < stop:
            parts.append(range(start, stop))
    return tuple(parts)


async def _find_checkpoints(store: BlockStore, geometry: Geometry, prompt: Prompt, deadline: float) -> Found:
    """Return `prompt.found` with the last checkpoints up to `prompt.limit`.

    These are the last one anywhere, the last one on this server, and the last one in memory. The positions
    are searched from the end, in batches of increasing size.
    """
    hashes, limit, found, _ = prompt
    positions: Sequence[int] = range(limit, found.hit, -geometry.chunk_tokens)
    memory_end = found.memory_prefix(0)
    batch_size = _FIRST_SCAN_CHECKPOINTS
    while positions and time.monotonic() < deadline:
        needed = {end: _chunks_of_checkpoint(geometry, end) for end in positions[:batch_size]}
        chunks = sorted({chunk for checkpoint in needed.values() for chunk in checkpoint})
        reply = await store.exists(geometry.keys(hashes, chunks), deadline)
        stored = _complete_chunks(geometry, chunks, reply.value)
        own = _complete_chunks(geometry, chunks, reply.own_keys)
        in_memory = _complete_chunks(geometry, chunks, reply.memory_keys)
        store.stats.record("lookup_blocks", len(chunks))
        store.stats.record("hit_blocks", len(stored))
        found = replace(found, own_card=found.own_card or reply.own_card)
        if found.card in (0, found.own_card):
            found = replace(found, card=reply.other_card)
        own_limit = found.own_prefix if found.own_card else 0
        for end, checkpoint in needed.items():
            if end > found.hit and stored.issuperset(checkpoint):
                memory_limit = end if in_memory.issuperset(checkpoint) else end - geometry.chunk_tokens
                found = replace(found, hit=end, memory_limit=memory_limit)
            if found.own_hit < end <= own_limit and own.issuperset(checkpoint):
                found = replace(found, own_hit=end)
            if found.memory_checkpoint < end <= memory_end and in_memory.issuperset(checkpoint):
                found = replace(found, memory_checkpoint=end)
        searches = ((found.hit, limit), (found.own_hit, own_limit), (found.memory_checkpoint, memory_end))
        positions = [end for end in positions[batch_size:] if any(at < end <= last for at, last in searches)]
        batch_size *= 4
    return found


def _complete_chunks(geometry: Geometry, chunks: Sequence[Span], flags: Sequence[int]) -> set[Span]:
    """Return the chunks for which the flags of all slices are set. Absent flags count as not set."""
    remaining = iter(flags)
    slices = {chunk: len(geometry.slices[chunk.group]) for chunk in chunks}
    return {chunk for chunk, count in slices.items() if sum(islice(remaining, count)) == count}


def _chunks_of_checkpoint(geometry: Geometry, end: int) -> list[Span]:
    return [chunk for span in geometry.checkpoint(0, end) for chunk in geometry.chunks(span)]
