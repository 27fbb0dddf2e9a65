"""Exports connector statistics to vLLM's log and to its `/metrics` endpoint as `vllm:akv_*`."""

from __future__ import annotations

from typing import Any

from vllm.distributed.kv_transfer.kv_connector.v1.metrics import KVConnectorPromMetrics, KVConnectorStats

from akv_client.connector.stats import COUNTERS, HISTOGRAMS, LATENCY_BUCKETS


class AkvStats(KVConnectorStats):
    """Carries the result of `Stats.drain` from the scheduler and the workers to the API server."""

    data: dict[str, list[float]]

    def reset(self) -> None:
        self.data = {}

    def is_empty(self) -> bool:
        return not self.data

    def aggregate(self, other: AkvStats) -> AkvStats:
        # vLLM passes the same dictionary to several loggers, so it must not be modified.
        names = {**self.data, **other.data}
        return AkvStats({name: self.data.get(name, []) + other.data.get(name, []) for name in names})

    def reduce(self) -> dict[str, float]:
        summary = {name: sum(self.data[name]) for name in COUNTERS if name in self.data}
        for name in HISTOGRAMS:
            if samples := self.data.get(name):
                summary[f"mean_{name}"] = round(sum(samples) / len(samples), 4)
        return summary


class AkvPromMetrics(KVConnectorPromMetrics):
    """Prometheus series, with vLLM's own model and engine labels."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._recorders = {}
        for name, documentation in (COUNTERS | HISTOGRAMS).items():
            common = {
                "name": f"vllm:akv_{name}",
                "documentation": documentation,
                "labelnames": self._labelnames,
            }
            if name in COUNTERS:
                metric = self._counter_cls(**common)
            else:
                metric = self._histogram_cls(**common, buckets=list(LATENCY_BUCKETS))
            for engine, labels in self.per_engine_labelvalues.items():
                series = metric.labels(*labels)
                self._recorders[name, engine] = series.inc if name in COUNTERS else series.observe

    def observe(self, transfer_stats_data: dict[str, list[float]], engine_idx: int = 0) -> None:
        for name, samples in transfer_stats_data.items():
            for sample in samples:
                self._recorders[name, engine_idx](sample)
