"""Exports the statistics of akv and of the offloading framework to vLLM's `/metrics` as `vllm:akv_*`."""

from __future__ import annotations

import copy
from dataclasses import replace
from functools import partial
from typing import Any

from vllm.config import VllmConfig
from vllm.distributed.kv_transfer.kv_connector.v1.offloading.metrics import (
    OffloadingConnectorStats,
    OffloadPromMetrics,
)
from vllm.v1.kv_offload.factory import OffloadingSpecFactory

from akv_client.connector.stats import COUNTERS

OffloadingSpecFactory.register_spec("AkvSpec", "akv_client.vllm.spec", "AkvSpec")


def add_samples(stats: Any, samples: dict[str, list[float]]) -> Any:
    """Add the result of `Stats.drain` to the framework's statistics, which may be None."""
    for name, values in samples.items():
        stats = stats or OffloadingConnectorStats()
        for value in values:
            (stats.increase_counter if name in COUNTERS else stats.observe_histogram)(
                f"vllm:akv_{name}", value
            )
    return stats


def build_prom_metrics(vllm_config: VllmConfig, metric_types: dict[Any, Any], *args: Any) -> Any:
    """Create the series. The framework's are renamed, because an `OffloadingConnector` may export its own."""

    def create(metric_type: Any, name: str, **options: Any) -> Any:
        return metric_type(name=name.replace("vllm:kv_offload_", "vllm:akv_offload_"), **options)

    config = copy.copy(vllm_config)
    config.kv_transfer_config = replace(
        config.kv_transfer_config, kv_connector_extra_config={"spec_name": "AkvSpec"}
    )
    return OffloadPromMetrics(config, {kind: partial(create, t) for kind, t in metric_types.items()}, *args)
