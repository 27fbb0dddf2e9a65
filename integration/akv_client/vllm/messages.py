"""Our additions to the messages that the scheduler and the workers exchange in every step."""

from __future__ import annotations

from dataclasses import dataclass, field

from typing_extensions import override
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorWorkerMetadata
from vllm.distributed.kv_transfer.kv_connector.v1.offloading.common import (
    OffloadingConnectorMetadata,
    OffloadingWorkerMetadata,
)

from akv_client.offload.fingerprint import WeightChecksum
from akv_client.offload.flush import Flush


@dataclass
class StepMetadata(OffloadingConnectorMetadata):
    """The scheduler's instructions for a step.

    Attributes:
        weight_check: If set, the workers checksum their weights and quote this number of resets.
    """

    flush: Flush = field(default_factory=Flush)
    weight_check: int | None = None


@dataclass
class WorkerReport(OffloadingWorkerMetadata):
    """The workers' finished jobs, and their answers to weight checks."""

    checksums: list[WeightChecksum] = field(default_factory=list)

    @override
    def aggregate(self, other: KVConnectorWorkerMetadata) -> WorkerReport:
        assert isinstance(other, WorkerReport)
        return WorkerReport(**vars(super().aggregate(other)), checksums=self.checksums + other.checksums)
