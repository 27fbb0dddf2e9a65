"""The time in which one engine restores one prompt from one card."""

from __future__ import annotations

import math
from dataclasses import dataclass
from enum import StrEnum

from akvcli.sizing.layout import Layout
from controlplane.base.throughput import (
    LOCAL_WORKER_RATE,
    MIN_LOCAL_READ_BYTES,
    UNKNOWN_LINK_RATE,
    WORKER_RATE,
    default_workers,
    workers_for_rate,
)

# Minimum useful speedup over prefill. Below it, two concurrent restores on one card are slower than prefill.
MIN_SPEEDUP = 2
# The fraction of the nominal drive and link throughput that one restore achieves.
EFFICIENCY = 0.95
# Throughput of a copy from host memory to one GPU, in bytes per second.
GPU_COPY_RATE = 25e9


class Stage(StrEnum):
    """A stage of a restore. The stages are pipelined, so the slowest stage determines the throughput."""

    DRIVES = "drives"
    LINKS = "links"
    GATEWAY = "gateway"


@dataclass(frozen=True)
class EngineHost:
    """The machine of an engine and its gateway.

    Attributes:
        links: The number of network links between this host and one card, or 0 if the drives are local.
        link_bytes_per_s: The speed of each link, in each direction.
        workers: The gateway's `thread_pool_size`, or None for its default.
        gpus: The GPUs of one engine.
    """

    links: int = 0
    link_bytes_per_s: float = UNKNOWN_LINK_RATE
    cores: int = 64
    workers: int | None = None
    gpus: int = 1

    @property
    def network_bytes_per_s(self) -> float:
        return self.links * self.link_bytes_per_s or math.inf


@dataclass(frozen=True)
class Restore:
    """The prediction for a prompt that is wholly cached, on a card that has no other work.

    Attributes:
        drives: The number of drives in the card.
        stage_bytes_per_s: The speed that each stage allows. Local drives have no links.
        seconds: The time until the blocks are on the GPUs.
        speedup: `prefill_seconds` divided by `seconds`.
        pays: The speedup is at least `MIN_SPEEDUP`.
    """

    prompt_tokens: int
    size_bytes: int
    drives: int
    workers: int
    stage_bytes_per_s: dict[Stage, float]
    bottleneck: Stage
    seconds: float
    prefill_seconds: float
    speedup: float
    pays: bool


def predict_restore(
    layout: Layout, tokens: int, *, prefill_rate: float, drives: int, drive_rate: float, host: EngineHost
) -> Restore:
    """Compare a restore with a prefill.

    Args:
        layout: The model's chunks.
        tokens: The length of the prompt.
        prefill_rate: Tokens per second that the engine prefills.
        drives: The number of the card's drives.
        drive_rate: The read throughput of each drive, in bytes per second.
        host: The engine's machine.
    """
    blocks = math.ceil(tokens / layout.block_tokens)
    checkpoint_chunks = min(blocks, layout.checkpoint_blocks) * layout.trailing_chunks
    size = (blocks * layout.full_chunks + checkpoint_chunks) * layout.read_chunk_bytes

    rates = {Stage.DRIVES: EFFICIENCY * drives * drive_rate}
    if host.links:
        rates[Stage.LINKS] = EFFICIENCY * host.network_bytes_per_s
        workers = host.workers or workers_for_rate(host.cores, host.network_bytes_per_s)
    else:
        workers = host.workers or default_workers(host.cores)
    # Local reads need a minimum value size. In the worst case, a chunk is split into one value per GPU.
    reads_locally = not host.links and layout.read_chunk_bytes >= host.gpus * MIN_LOCAL_READ_BYTES
    worker_rate = LOCAL_WORKER_RATE if reads_locally else WORKER_RATE
    rates[Stage.GATEWAY] = min(workers, host.cores) * worker_rate
    bottleneck = min(rates, key=rates.__getitem__)

    seconds = size / rates[bottleneck] + size / (host.gpus * GPU_COPY_RATE)
    prefill_seconds = tokens / prefill_rate
    speedup = prefill_seconds / seconds
    pays = speedup >= MIN_SPEEDUP
    return Restore(tokens, size, drives, workers, rates, bottleneck, seconds, prefill_seconds, speedup, pays)
