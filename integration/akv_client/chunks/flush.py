"""Protects stores whose device blocks the engine reuses before they have been copied."""

from __future__ import annotations

from collections.abc import Mapping, Set
from dataclasses import dataclass, field


@dataclass(frozen=True)
class StoreSource:
    """The device blocks that an unfinished store reads, and whether its request was just preempted."""

    blocks: Set[int]
    preempted: bool = False


@dataclass
class Flush:
    """The effect of one step on unfinished stores.

    Attributes:
        void_jobs: Stores that must be discarded, because they may read another request's KV.
        lost_blocks: Device blocks that stay intact only for the copies that start before the step's forward.
    """

    void_jobs: set[int] = field(default_factory=set)
    lost_blocks: set[int] = field(default_factory=set)


def plan_flush(stores: Mapping[int, StoreSource | None], reused: Set[int], written_early: Set[int]) -> Flush:
    """Decide what becomes of the stores that the engine flushes in a step.

    Args:
        stores: Their sources by job id. None stands for a job from before a reset, whose blocks are unknown.
        reused: The device blocks that the step may write.
        written_early: Those of them that the model runner writes before it waits for the stores.

    Returns:
        The jobs to discard, and the blocks that the other jobs must copy in this step or drop.
    """
    flush = Flush()
    for job_id, source in stores.items():
        if source is None or not written_early.isdisjoint(source.blocks):
            flush.void_jobs.add(job_id)
        elif source.preempted:  # The engine no longer reports when these blocks are reused.
            flush.lost_blocks.update(source.blocks)
        else:
            flush.lost_blocks.update(source.blocks & reused)
    return flush
