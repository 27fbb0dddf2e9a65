"""The messages between the connector's half in the scheduler and those in the workers."""

from __future__ import annotations

import enum
from collections import Counter
from dataclasses import dataclass, field

from typing_extensions import override
from vllm.distributed.kv_transfer.kv_connector.v1.base import (
    KVConnectorHandshakeMetadata,
    KVConnectorMetadata,
    KVConnectorWorkerMetadata,
)

from akv_client.identity.probe import WorkerInfo
from akv_client.transfer.rate import Rate
from akv_client.vllm.staging.jobs import Job, LoadJob
from akv_client.vllm.weights.weight_messages import WeightQuery, WeightReport


class Siblings(enum.Enum):
    """The other connectors that can put KV on the device."""

    NONE = enum.auto()
    CPU_TIER = enum.auto()  # They return only what this engine has computed, under vLLM's block hashes.
    FOREIGN = enum.auto()  # They may return what another engine has computed.


@dataclass
class Handshake(KVConnectorHandshakeMetadata):
    """A worker's message to the scheduler at startup.

    Attributes:
        slice_index: The slice of each chunk that it holds.
        block_bytes: The size of its part of a block, by group.
        chunk_tokens: The longest chunk that its buffers hold.
        description: The result of `describe_worker`.
        weights: Those that it loaded.
    """

    slice_index: int
    block_bytes: dict[int, int]
    chunk_tokens: int
    description: dict[str, bytes]
    weights: WeightReport
    siblings: Siblings


@dataclass
class Step(KVConnectorMetadata):
    """The scheduler's instructions for a step.

    Attributes:
        weights: The scheduler's assumptions and questions about the weights.
        stores: Earlier steps have computed their blocks.
        cancelled: The numbers of the jobs that must stop.
        has_survey: Each worker must report its `WorkerInfo`.
    """

    weights: WeightQuery
    loads: list[LoadJob]
    stores: list[Job]
    cancelled: set[int]
    has_survey: bool


@dataclass
class LoadReport:
    """The progress of one worker's loads.

    Attributes:
        remaining: The bytes that each job still has to read, by its number.
        rates: The read rates by card.
        clock: The worker's `time.monotonic()`, which differs between nodes.
    """

    rank: int
    remaining: dict[int, int]
    rates: dict[int, Rate]
    clock: float


@dataclass
class WorkerReport(KVConnectorWorkerMetadata):
    """The news of one or more workers since their previous reports.

    Attributes:
        copied: By store, the number of workers that no longer read its device blocks.
        ended: By job, the number of workers that have ended it.
        failed: The jobs that a worker has ended without moving all chunks.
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
