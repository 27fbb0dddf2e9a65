"""The loads and stores that a scheduler sends to its workers, and their division into batches."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import NamedTuple

from akv_client.vllm.chunks.geometry import Geometry, Slice, Span, round_up

SKIPPED = -1
"""Placeholder id for a block that is part of a loaded chunk, but must not be written to the device."""

# A drive reads a value of at least this size directly into a buffer with this alignment. See
# docs/internals/architecture.md.
_MIN_LOCAL_READ_BYTES = 256 << 10
_DRIVE_BLOCK_BYTES = 4096


class Extent(NamedTuple):
    """A span and the id of each of its device blocks. `SKIPPED` may occur only at the two ends."""

    span: Span
    blocks: list[int]


@dataclass
class Job:
    """A transfer that the scheduler sends to the workers. A plain `Job` is a store, and `LoadJob` is a load.

    Attributes:
        number: The id of the job in the workers' reports.
        hashes: The prompt's chunk hashes, from its start to the end of the last extent.
        extents: The blocks to transfer. The extents of a group are in prompt order.
        is_copy: The job stores chunks that another server has, and some of which this server may have too.
        tenant: The request's tenant, if it has one.
    """

    number: int
    request_id: str
    geometry: Geometry
    hashes: Sequence[bytes]
    extents: Sequence[Extent]
    is_copy: bool = field(default=False, kw_only=True)
    tenant: str | None = field(default=None, kw_only=True)


@dataclass
class LoadJob(Job):
    """A job that restores `tokens` tokens from `card`. Workers report a load without extents as failed.

    The first extents may be read from the memory tier or an own card instead: `nearer_parts` has the id and
    the number of extents of each. With `will_store`, a later store job copies the peer's full-attention
    chunks, so the gateway need not.

    If the job `is_divided`, each tensor parallel rank reads only some batches of the replicated slices, and
    later broadcasts them.
    """

    card: int
    tokens: int
    nearer_parts: Sequence[tuple[int, int]] = ()
    priority: int = 0  # As in `Record`.
    will_store: bool = False
    is_divided: bool = False

    def parts(self) -> Iterator[tuple[int, Sequence[Extent]]]:
        """Yield each card with its extents, in the order of reading."""
        start = 0
        for card, count in self.nearer_parts:
            yield card, self.extents[start : start + count]
            start += count
        yield self.card, self.extents[start:]


@dataclass(eq=False)
class Batch:
    """One slice of consecutive chunks, whose values lie at `offsets` in one staging buffer."""

    kv_slice: Slice
    chunks: list[Span] = field(default_factory=list)
    blocks: list[int] = field(default_factory=list)
    value_bytes: list[int] = field(default_factory=list)
    offsets: list[int] = field(default_factory=list)

    @property
    def size(self) -> int:
        """The total size of the values, in bytes."""
        return sum(self.value_bytes)

    def values(self, buffer: memoryview) -> list[memoryview]:
        """Split `buffer` into one view for each chunk's value."""
        return [buffer[at : at + size] for at, size in zip(self.offsets, self.value_bytes, strict=True)]

    def pieces(self, buffer: memoryview, start: int, stop: int) -> list[memoryview]:
        """Return the fewest views of `buffer` that hold bytes `start` to `stop` of the joined values."""
        ranges: list[slice] = []
        position = 0
        for offset, size in zip(self.offsets, self.value_bytes, strict=True):
            first = offset + max(start - position, 0)
            end = offset + min(stop - position, size)
            position += size
            if first >= end:
                continue
            if ranges and ranges[-1].stop == first:
                first = ranges.pop().start
            ranges.append(slice(first, end))
        return [buffer[each] for each in ranges]


def split(job: Job, block_bytes: Mapping[Slice, int], buffer_bytes: int, ranks: int = 1) -> list[Batch]:
    """Divide a job into batches, ordered by extent, and within an extent by each batch's first token.

    Args:
        job: A load or a store.
        block_bytes: The size of a block in each slice to transfer.
        buffer_bytes: The size of a buffer, which must hold at least one value.
        ranks: The number of ranks that divide the replicated slices. A batch of several of their values is
            at most one rank's share.
    """
    replicated_bytes = sum(
        len(blocks) * size
        for span, blocks in job.extents
        for kv_slice, size in block_bytes.items()
        if kv_slice.group == span.group and kv_slice.is_replicated
    )
    batches: list[Batch] = []
    for extent in job.extents:
        of_extent: list[Batch] = []
        for kv_slice, size in block_bytes.items():
            if kv_slice.group == extent.span.group:
                share = replicated_bytes // ranks if kv_slice.is_replicated else buffer_bytes
                of_extent += _split_slice(job.geometry, extent, kv_slice, size, buffer_bytes, share)
        batches += sorted(of_extent, key=lambda batch: batch.chunks[0].start)
    return batches


def _split_slice(
    geometry: Geometry, extent: Extent, kv_slice: Slice, block_bytes: int, buffer_bytes: int, share: int
) -> list[Batch]:
    batches: list[Batch] = []
    blocks = iter(extent.blocks)
    offset = buffer_bytes  # The first chunk starts a batch.
    unpadded_bytes = 0
    for chunk in geometry.chunks(extent.span):
        count = geometry.block_count(chunk)
        size = count * block_bytes
        if size >= _MIN_LOCAL_READ_BYTES:
            offset = round_up(offset, _DRIVE_BLOCK_BYTES)
        if offset + size > buffer_bytes or unpadded_bytes + size > share:
            batches.append(Batch(kv_slice))
            offset = 0
            unpadded_bytes = 0
        batches[-1].chunks.append(chunk)
        batches[-1].blocks.extend(islice(blocks, count))
        batches[-1].value_bytes.append(size)
        batches[-1].offsets.append(offset)
        offset += size
        unpadded_bytes += size
    return batches
