"""Connector statistics, collected here and exported through the engine's own metrics."""

from __future__ import annotations

import threading

COUNTERS = {
    "lookup_blocks": "Blocks looked up in akv.",
    "hit_blocks": "Blocks that lookups found in akv.",
    "lookup_failures": "Lookups that timed out or found the gateway unavailable.",
    "load_bytes": "Bytes read from akv.",
    "store_bytes": "Bytes written to akv.",
    "load_failed_blocks": "Blocks that a worker could not load; the engine recomputes them.",
    "store_failed_blocks": "Blocks that a worker could not store.",
    "declined_loads": "Hits that were left to the engine to recompute, because their card was too busy.",
    "load_unused_bytes": "Bytes read from akv that their request did not use.",
    "store_dropped_blocks": "Blocks not stored because their card was busy, or an earlier one is missing.",
}
HISTOGRAMS = {
    "lookup_seconds": "Duration of a lookup.",
    "load_seconds": "Duration of one batch of reads.",
    "store_seconds": "Duration of one batch of writes.",
    "load_queue_seconds": "Time that a load waited for its first read.",
    "store_queue_seconds": "Time that a store waited for its first write.",
}
LATENCY_BUCKETS = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0)


class Stats:
    """Thread-safe buffer of counter increments and histogram samples, by metric name."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._samples: dict[str, list[float]] = {}

    def record(self, name: str, value: float) -> None:
        """Add a sample of a metric, such as one in `COUNTERS` or `HISTOGRAMS`. Zero is ignored."""
        if value:
            with self._lock:
                self._samples.setdefault(name, []).append(value)

    def drain(self) -> dict[str, list[float]]:
        """Remove and return the samples recorded since the previous call."""
        with self._lock:
            samples = self._samples
            self._samples = {}
        return samples
