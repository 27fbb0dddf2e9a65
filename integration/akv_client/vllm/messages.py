"""Our additions to the messages that the scheduler and the workers exchange in every step."""

from __future__ import annotations

from dataclasses import dataclass, field

from typing_extensions import override
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorWorkerMetadata
from vllm.distributed.kv_transfer.kv_connector.v1.offloading.common import (
    OffloadingConnectorMetadata,
    OffloadingWorkerMetadata,
)

from akv_client.chunks.flush import Flush
from akv_client.identity.probe import WorkerInfo
from akv_client.identity.weight_messages import WeightQuery, WeightReport
from akv_client.transfer.rate import Rate


@dataclass
class StepMetadata(OffloadingConnectorMetadata):
    """The scheduler's instructions for a step.

    Attributes:
        flush: The stores that this step voids, and the device blocks that it takes from the others.
        weights: The scheduler's assumptions and questions about the weights.
        cancelled_loads: The requests whose loads from the cards must stop.
        has_survey: Each worker must report its `WorkerInfo`.
    """

    flush: Flush = field(default_factory=Flush)
    weights: WeightQuery = field(kw_only=True)
    cancelled_loads: set[str] = field(default_factory=set)
    has_survey: bool = False


@dataclass
class LoadReport:
    """The progress of a worker that reads from the cards itself.

    Attributes:
        remaining: The bytes that each request's load still has to read.
        failed: The requests whose load has just failed.
        rates: The read rates by card.
        clock: The worker's `time.monotonic()`, which differs between nodes.
    """

    rank: int
    remaining: dict[str, int]
    failed: set[str]
    rates: dict[int, Rate]
    clock: float


@dataclass
class WorkerReport(OffloadingWorkerMetadata):
    """The workers' finished jobs, weights, progress of loads, and answers to a survey."""

    weights: list[WeightReport] = field(default_factory=list)
    loads: list[LoadReport] = field(default_factory=list)
    survey: list[WorkerInfo] = field(default_factory=list)

    @override
    def aggregate(self, other: KVConnectorWorkerMetadata) -> WorkerReport:
        assert isinstance(other, WorkerReport)
        return WorkerReport(
            **vars(super().aggregate(other)),
            weights=self.weights + other.weights,
            loads=self.loads + other.loads,
            survey=self.survey + other.survey,
        )
