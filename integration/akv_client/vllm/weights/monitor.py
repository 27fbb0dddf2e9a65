"""A worker's answers to the scheduler's `WeightQuery`."""

from __future__ import annotations

from dataclasses import replace

from vllm.config import VllmConfig

from akv_client.connector_options import ConnectorOptions
from akv_client.vllm.weights import update_calls
from akv_client.vllm.weights.adapters import adapter_on_disk, loaded_adapters, observe_adapters
from akv_client.vllm.weights.messages import Event, WeightQuery, WeightReport
from akv_client.vllm.weights.model import ModelIdentifier


class WeightMonitor:
    """Reports a worker's weights when they change, or when the scheduler requests a report.

    Except for `notify`, call the methods only on the thread that runs the model.

    Args:
        config: The engine's configuration.
        rank: The worker's `Shard.number`.
        options: The connector's options.
        code: As for `ModelIdentifier`.
        hash_timeout: As for `ModelIdentifier`.

    Attributes:
        latest: The last report.
    """

    def __init__(
        self, config: VllmConfig, rank: int, options: ConnectorOptions, code: bytes, hash_timeout: int
    ) -> None:
        self._rank = rank
        self._lora = observe_adapters(config.lora_config) if config.lora_config else []
        self._model = ModelIdentifier(config, options, code, hash_timeout)
        self._was_written = False
        self.latest = WeightReport(self._rank, 0, self._model.identity())
        self._correction = self.latest  # The last report that contradicted what the scheduler assumed.
        update_calls.subscribe(self)

    def notify(self, event: Event) -> None:
        """Record a weight update in this process, which the scheduler's process may not have observed."""
        if event is Event.UPDATE:
            self._was_written = True

    def may_store(self, query: WeightQuery) -> bool:
        """Return False if the weights changed unexpectedly, and the scheduler sent `query` unaware of that.

        The store jobs of that step must be dropped, because their keys may describe the old weights.
        """
        return query.acknowledged[self._rank] >= self._correction.step

    def answer(self, query: WeightQuery) -> WeightReport | None:
        """Check the weights and answer the scheduler's query. Call after the step has loaded its adapters.

        If the base model may have changed, this method blocks while the tensors are checksummed.

        Returns:
            The report, or None if the scheduler did not request a report and nothing has changed.
        """
        event = query.event
        is_mismatch = self._was_written and query.computes and event is not Event.UPDATE
        if self._was_written and (query.computes or query.wants_report):
            event = Event.UPDATE
        if event >= Event.RESET:
            self._was_written = False
            self._model.check(event)

        report = WeightReport(self._rank, query.step, self._model.identity(), loaded_adapters(self._lora))
        report.refuted = list(filter(report.refutes, query.assumed))
        is_mismatch |= any(assumption.versions for assumption in report.refuted)
        if is_mismatch:
            self._correction = report
        is_new = report != replace(self.latest, step=query.step, answers={}, refuted=[])
        if not (is_new or is_mismatch or query.wants_report):
            return None
        for adapter in query.wanted:
            if identity := report.in_memory(adapter) or adapter_on_disk(adapter.path):
                report.answers[adapter] = identity
        self.latest = report
        return report
