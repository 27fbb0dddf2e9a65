"""The connector's half in each worker."""

from __future__ import annotations

from dataclasses import dataclass

from typing_extensions import override
from vllm.config import VllmConfig
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorHandshakeMetadata
from vllm.distributed.kv_transfer.kv_connector.v1.offloading.common import (
    OffloadingConnectorMetadata,
    OffloadingWorkerMetadata,
)
from vllm.distributed.kv_transfer.kv_connector.v1.offloading.worker import OffloadingConnectorWorker
from vllm.v1.kv_cache_interface import KVCacheConfig

from akv_client.offload.fingerprint import WeightChecksum
from akv_client.vllm.messages import StepMetadata, WorkerReport
from akv_client.vllm.paths.base import IOPath, PathWorker
from akv_client.vllm.paths.plan import PathPlan
from akv_client.vllm.weights import checksum_weights


@dataclass
class Handshake(KVConnectorHandshakeMetadata):
    """A worker's message to the scheduler at startup.

    Attributes:
        description: The result of `describe_worker`.
        checksum: The checksum of the weights that it loaded.
    """

    rank: int
    plan: PathPlan
    description: dict[str, bytes]
    checksum: bytes


class AkvWorker(OffloadingConnectorWorker):
    """Passes each step on to the path, and answers the scheduler's weight checks. For the model's thread."""

    worker: PathWorker

    def __init__(self, path: IOPath, config: VllmConfig, kv_config: KVCacheConfig) -> None:
        super().__init__(path, config, kv_config)
        self._is_store_writer &= path.is_writer()
        self._checksums: list[WeightChecksum] = []

    @override
    def handle_preemptions(self, kv_connector_metadata: OffloadingConnectorMetadata) -> None:
        assert isinstance(kv_connector_metadata, StepMetadata)
        self.worker.begin_step(kv_connector_metadata, is_writer=self._is_store_writer)
        super().handle_preemptions(kv_connector_metadata)

    @override
    def start_kv_transfers(self, metadata: OffloadingConnectorMetadata) -> None:
        """Submit the step's jobs. If the scheduler asks for a weight check, block until it is computed."""
        assert isinstance(metadata, StepMetadata)
        super().start_kv_transfers(metadata)
        if metadata.weight_check is not None:
            rank = self.vllm_config.parallel_config.rank
            self._checksums.append(WeightChecksum(metadata.weight_check, rank, checksum_weights()))

    @override
    def build_connector_worker_meta(self) -> WorkerReport | None:
        """Return the finished jobs, checksums and progress of loads, or None if there are none."""
        jobs = super().build_connector_worker_meta()
        loads = self.worker.report_loads()
        if jobs is None and not self._checksums and not loads:
            return None
        report = WorkerReport(
            **vars(jobs or OffloadingWorkerMetadata()), checksums=self._checksums, loads=loads
        )
        self._checksums = []
        return report
