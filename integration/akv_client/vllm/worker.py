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

from akv_client.identity.probe import WorkerInfo
from akv_client.identity.survey import survey_worker
from akv_client.identity.weight_messages import WeightReport
from akv_client.vllm.messages import StepMetadata, WorkerReport
from akv_client.vllm.paths.base import IOPath, PathWorker
from akv_client.vllm.paths.plan import PathPlan
from akv_client.vllm.weights.monitor import WeightMonitor


@dataclass
class Handshake(KVConnectorHandshakeMetadata):
    """A worker's message to the scheduler at startup.

    Attributes:
        description: The result of `describe_worker`.
        weights: Those that it loaded.
        has_siblings: Other connectors can put KV on the device too.
    """

    plan: PathPlan
    description: dict[str, bytes]
    weights: WeightReport
    has_siblings: bool


class AkvWorker(OffloadingConnectorWorker):
    """Passes each step on to the path, and reports the worker's weights. For the model's thread."""

    worker: PathWorker

    def __init__(self, path: IOPath, config: VllmConfig, kv_config: KVCacheConfig) -> None:
        super().__init__(path, config, kv_config)
        self._is_store_writer &= path.is_writer()
        self.monitor = WeightMonitor(config, path.store.options.lookup_timeout)
        self._weight_reports: list[WeightReport] = []
        self._path = path
        self._survey: list[WorkerInfo] = []

    @override
    def handle_preemptions(self, kv_connector_metadata: OffloadingConnectorMetadata) -> None:
        assert isinstance(kv_connector_metadata, StepMetadata)
        self.worker.begin_step(kv_connector_metadata, is_writer=self._is_store_writer)
        self._guard_stores(kv_connector_metadata)
        super().handle_preemptions(kv_connector_metadata)

    @override
    def start_kv_transfers(self, metadata: OffloadingConnectorMetadata) -> None:
        """Submit the step's jobs. If the weights may have changed, block while they are checksummed."""
        assert isinstance(metadata, StepMetadata)
        super().start_kv_transfers(metadata)
        if report := self.monitor.answer(metadata.weights):
            self._weight_reports.append(report)
        if metadata.has_survey:
            self._survey = [survey_worker(self._path.config.parallel.rank, self._path.registrar.pinned_bytes)]
        self._guard_stores(metadata)

    def _guard_stores(self, step: StepMetadata) -> None:
        if not self.monitor.may_store(step.weights):
            self.worker.discard_stores()

    @override
    def build_connector_worker_meta(self) -> WorkerReport | None:
        """Return this worker's part of the `WorkerReport`, or None if that part is empty."""
        jobs = super().build_connector_worker_meta()
        loads = self.worker.report_loads()
        if jobs is None and not self._weight_reports and not loads and not self._survey:
            return None
        report = WorkerReport(
            **vars(jobs or OffloadingWorkerMetadata()),
            weights=self._weight_reports,
            loads=loads,
            survey=self._survey,
        )
        self._survey = []
        self._weight_reports = []
        return report
