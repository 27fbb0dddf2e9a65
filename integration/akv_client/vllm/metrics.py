"""Exports the statistics of akv and of the offloading framework to vLLM's `/metrics` as `vllm:akv_*`."""

from __future__ import annotations

import copy
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import cast

from typing_extensions import override
from vllm.config import VllmConfig
from vllm.distributed.kv_transfer.kv_connector.v1.metrics import PromMetric, PromMetricT
from vllm.distributed.kv_transfer.kv_connector.v1.offloading.metrics import (
    OffloadingConnectorStats,
    OffloadPromMetrics,
)
from vllm.v1.kv_offload.base import (
    OffloadingCounterMetadata,
    OffloadingGaugeMetadata,
    OffloadingHistogramMetadata,
    OffloadingMetricMetadata,
    OffloadingSpec,
)
from vllm.v1.kv_offload.cpu.spec import CPUOffloadingSpec
from vllm.v1.kv_offload.factory import OffloadingSpecFactory

from akv_client.transfer.stats import COUNTERS, HISTOGRAMS, LATENCY_BUCKETS

_FINGERPRINT = "vllm:akv_fingerprint_info"


class AkvMetricsSpec(OffloadingSpec):
    """Declares the metrics of both paths to the API server, which does not know the workers' choice."""

    @classmethod
    @override
    def build_metric_definitions(
        cls, extra_config: Mapping[str, object]
    ) -> dict[str, OffloadingMetricMetadata]:
        definitions = dict(CPUOffloadingSpec.build_metric_definitions({}))
        for name, text in COUNTERS.items():
            definitions[f"vllm:akv_{name}"] = OffloadingCounterMetadata(text)
        for name, text in HISTOGRAMS.items():
            definitions[f"vllm:akv_{name}"] = OffloadingHistogramMetadata(text, buckets=LATENCY_BUCKETS)
        definitions[_FINGERPRINT] = OffloadingGaugeMetadata(
            "1 for the current digest of each fingerprint part. Engines share blocks if all are equal.",
            labelnames=("part", "digest"),
        )
        return definitions


OffloadingSpecFactory.register_spec(AkvMetricsSpec.__name__, __name__, AkvMetricsSpec.__name__)


class FingerprintGauge:
    """Exports the parts of the fingerprint. The framework cannot remove a series, so an old one becomes 0."""

    def __init__(self) -> None:
        self._exported: Mapping[str, str] = {}

    def update(self, stats: OffloadingConnectorStats, parts: Mapping[str, str]) -> None:
        """Add to `stats` the series that have changed since the previous call."""
        for labels in parts.items() ^ self._exported.items():
            stats.set_gauge(_FINGERPRINT, int(labels in parts.items()), labels)
        self._exported = parts


def add_samples(stats: OffloadingConnectorStats, samples: Mapping[str, list[float]]) -> None:
    """Add the result of `Stats.drain` to the framework's statistics."""
    for name, values in samples.items():
        if name in COUNTERS:
            stats.increase_counter(f"vllm:akv_{name}", sum(values))
        else:
            for value in values:
                stats.observe_histogram(f"vllm:akv_{name}", value)


def _create_renamed(metric_type: Callable[..., object], name: str, **options: object) -> object:
    return metric_type(name=name.replace("vllm:kv_offload_", "vllm:akv_offload_"), **options)


def build_prom_metrics(
    config: VllmConfig,
    metric_types: dict[type[PromMetric], type[PromMetricT]],
    label_names: list[str],
    labels_by_engine: dict[int, list[object]],
) -> OffloadPromMetrics:
    """Create the series in the API server's process.

    The framework's are renamed from `vllm:kv_offload_*` to `vllm:akv_offload_*`, because an
    `OffloadingConnector` in the same engine may export its own.
    """
    config = copy.copy(config)
    assert config.kv_transfer_config is not None
    config.kv_transfer_config = replace(
        config.kv_transfer_config, kv_connector_extra_config={"spec_name": AkvMetricsSpec.__name__}
    )
    renaming_types = {
        kind: cast("type[PromMetricT]", partial(_create_renamed, metric_type))
        for kind, metric_type in metric_types.items()
    }
    return OffloadPromMetrics(config, renaming_types, label_names, labels_by_engine)
