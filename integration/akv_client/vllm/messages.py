"""The messages between the scheduler side and the worker side of the connector."""

from __future__ import annotations

import enum
from collections import Counter
from collections.abc import Mapping, Set
from dataclasses import dataclass, field

from typing_extensions import override
from vllm.distributed.kv_transfer.kv_connector.v1.base import (
    KVConnectorMetadata,
    KVConnectorWorkerMetadata,
)

from akv_client.identity.verification import WorkerInfo
from akv_client.transfer.rate import Rate
from akv_client.vllm.chunks.geometry import Slice
from akv_client.vllm.staging.jobs import Job, LoadJob
from akv_client.vllm.weights.messages import WeightQuery, WeightReport


class Siblings(enum.Enum):
    """Classifies the other connectors in the engine's `MultiConnector` by the origin of the KV they load."""

    NONE = enum.auto()
    CPU_TIER = enum.auto()  # Only vLLM's CPU tier, which caches this engine's own KV by vLLM's block hashes.
    FOREIGN = enum.auto()  # At least one connector may load KV that another engine computed.


@dataclass
class Handshake:
    """A worker's message to the scheduler at startup.

    Attributes:
        node: The result of `find_node`. Each node may have a cache of its own.
        block_bytes: The size of a block in each of the worker's slices.
        chunk_tokens: The longest chunk that the worker supports. The scheduler uses the minimum of all
            workers.
        description: The results of `describe_code` and `describe_worker`.
        weights: The identity of the weights that the worker loaded, or None if `Shard.is_copy`.
        can_broadcast: True if the worker can broadcast its replicated slices, and so take part in a divided
            load. Any other worker reads all of its slices itself.
    """

    rank: int
    node: str
    block_bytes: dict[Slice, int]
    chunk_tokens: int
    description: dict[str, bytes]
    weights: WeightReport | None
    siblings: Siblings
    can_broadcast: bool


@dataclass
class Step(KVConnectorMetadata):
    """The scheduler's instructions for a step.

    Attributes:
        weights: The adapter versions that the scheduler expects, and any request to report the weights.
        broadcasts: The numbers of the divided loads that all workers must broadcast now, in this order.
        stores: New store jobs, for blocks that earlier steps computed.
        writers: By rank, the slices that a worker writes for `stores`. Other ranks write nothing.
        cancelled: The numbers of the jobs to cancel.
        has_survey: True if each worker must report its `WorkerInfo` for `akv verify`.
    """

    weights: WeightQuery
    loads: list[LoadJob]
    broadcasts: list[int]
    stores: list[Job]
    writers: Mapping[int, Set[Slice]]
    cancelled: set[int]
    has_survey: bool


@dataclass
class LoadReport:
    """The progress of one worker's loads.

    Attributes:
        remaining: `Load.remaining` by job number, except for loads that have failed.
        rates: The read throughput by card id.
        clock: The worker's `time.monotonic()` at the time of the report. Clocks differ between nodes, so the
            scheduler uses this value to convert the timestamps in `rates`.
    """

    rank: int
    remaining: dict[int, int]
    rates: dict[int, Rate]
    clock: float


@dataclass
class WorkerReport(KVConnectorWorkerMetadata):
    """The progress of one or more workers since their previous reports.

    Attributes:
        copied: By job number, the count of workers that have finished their copies between the host and the
            device, for a store or a divided load.
        ended: By job number, the count of workers that have finished the job, successfully or not.
        failed: The numbers of the jobs for which some worker did not transfer all chunks.
    """

    copied: Counter[int] = field(default_factory=Counter)
    ended: Counter[int] = field(default_factory=Counter)
    failed: set[int] = field(default_factory=set)
    loads: list[LoadReport] = field(default_factory=list)
    weights: list[WeightReport] = field(default_factory=list)
    survey: list[WorkerInfo] = field(default_factory=list)

    @property
    def is_empty(self) -> bool:
        return not any(vars(self).values())

    @override
    def aggregate(self, other: KVConnectorWorkerMetadata) -> WorkerReport:
        assert isinstance(other, WorkerReport)
        return WorkerReport(
            copied=self.copied + other.copied,
            ended=self.ended + other.ended,
            failed=self.failed | other.failed,
            loads=self.loads + other.loads,
            weights=self.weights + other.weights,
            survey=self.survey + other.survey,
        )
