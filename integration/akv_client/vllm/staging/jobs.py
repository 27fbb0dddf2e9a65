"""The loads and stores that a scheduler sends to its workers, and their division into batches."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import NamedTuple

from akv_client.vllm.chunks.geometry import Geometry, Span

SKIPPED = -1
"""Takes the place of a block that a chunk contains, but that a load must not write."""


class Extent(NamedTuple):
    """A span and the id of each of its device blocks. `SKIPPED` may occur only at the two ends."""

    span: Span
    blocks: list[int]


@dataclass
class Job:
    """A store, or the part that a load has in common with one.

    Attributes:
        number: Identifies it in the workers' reports.
        hashes: The prompt's chunk hashes, from its start to the end of the last extent.
        extents: What it moves. The extents of a group are in prompt order.
    """

    number: int
    request_id: str
    geometry: Geometry
    hashes: Sequence[bytes]
    extents: Sequence[Extent]


@dataclass
class LoadJob(Job):
    """A load of `tokens` from a card. One without extents fails."""

    card: int
    tokens: int


@dataclass(eq=False)
class Batch:
    """Consecutive chunks of one group that fit into one buffer, where their values lie back to back."""

    chunks: list[Span]
    blocks: list[int]
    value_bytes: list[int]

    @property
    def group(self) -> int:
        return self.chunks[0].group

    @property
    def size(self) -> int:
        """The bytes of all values."""
        return sum(self.value_bytes)

    def values(self, buffer: memoryview) -> list[memoryview]:
        """Return the place of each chunk's value in a buffer."""
        views = []
        offset = 0
        for size in self.value_bytes:
            views.append(buffer[offset : offset + size])
            offset += size
        return views


def split(job: Job, block_bytes: Mapping[int, int], buffer_bytes: int) -> list[Batch]:
    """Divide a job into batches, in the order of its extents.

    Args:
        job: The job.
        block_bytes: The size of a block of each group in this worker. It is 0 for a group of other stages.
        buffer_bytes: The size of a buffer, which must hold at least one value.
    """
    batches: list[Batch] = []
    for span, all_blocks in job.extents:
        if not block_bytes[span.group]:
            continue
        blocks = iter(all_blocks)
        room = 0
        for chunk in job.geometry.chunks(span):
            count = job.geometry.block_count(chunk)
            size = count * block_bytes[span.group]
            if size > room:
                batches.append(Batch([], [], []))
                room = buffer_bytes
            room -= size
            batches[-1].chunks.append(chunk)
            batches[-1].blocks.extend(islice(blocks, count))
            batches[-1].value_bytes.append(size)
    return batches
