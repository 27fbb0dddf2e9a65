"""Our additions to the messages that the scheduler and the workers exchange in every step."""

from __future__ import annotations

from dataclasses import dataclass, field

from typing_extensions import override
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorWorkerMetadata
from vllm.distributed.kv_transfer.kv_connector.v1.offloading.common import (
    OffloadingConnectorMetadata,
    OffloadingWorkerMetadata,
)

from akv_client.connector.rate import Rate
from akv_client.offload.fingerprint import WeightChecksum
from akv_client.offload.flush import Flush


@dataclass
class StepMetadata(OffloadingConnectorMetadata):
    """The scheduler's instructions for a step.

    Attributes:
        flush: The stores that this step voids, and the device blocks that it takes from the others.
        weight_check: If set, the workers checksum their weights and quote this number of resets.
        cancelled_loads: The requests whose loads from the cards must stop.
    """

    flush: Flush = field(default_factory=Flush)
    weight_check: int | None = None
    cancelled_loads: set[str] = field(default_factory=set)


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
    """The workers' finished jobs, their answers to weight checks, and the progress of their loads."""

    checksums: list[WeightChecksum] = field(default_factory=list)
    loads: list[LoadReport] = field(default_factory=list)

    @override
    def aggregate(self, other: KVConnectorWorkerMetadata) -> WorkerReport:
        assert isinstance(other, WorkerReport)
        return WorkerReport(
            **vars(super().aggregate(other)),
            checksums=self.checksums + other.checksums,
            loads=self.loads + other.loads,
        )
