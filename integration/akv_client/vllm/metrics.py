"""Exports akv's statistics to vLLM's log, and to its `/metrics` as `vllm:akv_*`."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from prometheus_client import Counter, Gauge, Histogram
from typing_extensions import override
from vllm.config import VllmConfig
from vllm.distributed.kv_transfer.kv_connector.v1.metrics import (
    KVConnectorPromMetrics,
    KVConnectorStats,
    PromMetric,
    PromMetricT,
)

from akv_client.transfer.stats import COUNTERS, HISTOGRAMS, LATENCY_BUCKETS
from akv_client.vllm.restore.record import Deferral

_FINGERPRINT = "fingerprint_info"
_DEFERRALS = {deferral.statistic: deferral for deferral in Deferral}


@dataclass
class AkvStats(KVConnectorStats):
    """Statistics whose `data` maps each metric's name to a list of samples.

    A sample of `fingerprint_info` maps the name of each part of the fingerprint to its digest.
    """

    @classmethod
    def create(cls, samples: Mapping[str, list[float]], fingerprint: Mapping[str, str] | None) -> AkvStats:
        """Wrap the result of `Stats.drain`, and the parts of the fingerprint if those have changed."""
        return cls({**samples, **({} if fingerprint is None else {_FINGERPRINT: [fingerprint]})})

    @override
    def reset(self) -> None:
        self.data.clear()

    @override
    def aggregate(self, other: KVConnectorStats) -> AkvStats:
        for name, samples in other.data.items():
            self.data[name] = [*self.data.get(name, ()), *samples]
        return self

    @override
    def reduce(self) -> dict[str, int | float]:
        counters = (name for name in self.data if name in COUNTERS or name in _DEFERRALS)
        return {name: round(sum(self.data[name]), 3) for name in counters}

    @override
    def is_empty(self) -> bool:
        return not self.data


class AkvPromMetrics(KVConnectorPromMetrics):
    """akv's Prometheus metrics in the API server's process. A series appears with its first sample."""

    def __init__(
        self,
        config: VllmConfig,
        metric_types: dict[type[PromMetric], type[PromMetricT]],
        label_names: list[str],
        labels_by_engine: dict[int, list[object]],
    ) -> None:
        super().__init__(config, metric_types, label_names, labels_by_engine)

        def create(kind: type[PromMetric], name: str, text: str, *labels: str, **options: object) -> Any:
            metric_type: Any = metric_types[kind]
            all_labels = [*label_names, *labels]
            return metric_type(name=f"vllm:akv_{name}", documentation=text, labelnames=all_labels, **options)

        self._counters = {name: create(Counter, name, text) for name, text in COUNTERS.items()}
        self._histograms = {
            name: create(Histogram, name, text, buckets=LATENCY_BUCKETS) for name, text in HISTOGRAMS.items()
        }
        text = "Seconds for which akv has deferred requests, summed over the requests, by reason."
        self._deferred = create(Counter, "deferred_seconds", text, "reason")
        text = "1 for the current digest of each fingerprint part. Engines share blocks if all are equal."
        self._fingerprint = create(Gauge, _FINGERPRINT, text, "part", "digest")
        self._exported: dict[int, Mapping[str, str]] = {}

    @override
    def observe(self, transfer_stats_data: dict[str, Any], engine_idx: int = 0) -> None:
        labels = self.per_engine_labelvalues[engine_idx]
        for name, samples in transfer_stats_data.items():
            if name in self._counters:
                self._counters[name].labels(*labels).inc(sum(samples))
            elif name in _DEFERRALS:
                self._deferred.labels(*labels, _DEFERRALS[name].value).inc(sum(samples))
            elif name in self._histograms:
                for sample in samples:
                    self._histograms[name].labels(*labels).observe(sample)
            else:
                self._export_fingerprint(engine_idx, samples[-1])

    def _export_fingerprint(self, engine: int, parts: Mapping[str, str]) -> None:
        """Set the gauge to 1 for each current part of the fingerprint, and to 0 for each outdated part.

        The Prometheus client cannot remove an outdated series in multiprocess mode.
        """
        labels = self.per_engine_labelvalues[engine]
        for part in parts.items() ^ self._exported.get(engine, {}).items():
            self._fingerprint.labels(*labels, *part).set(int(part in parts.items()))
        self._exported[engine] = parts
