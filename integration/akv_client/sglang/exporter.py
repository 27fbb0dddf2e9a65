"""Exports connector statistics through SGLang's `/metrics`, which sums them over all ranks."""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping
from functools import cache

from prometheus_client import Counter, Gauge, Histogram

from akv_client.transfer.block_store import BlockStore
from akv_client.transfer.stats import COUNTERS, HISTOGRAMS, LATENCY_BUCKETS

_CLIENT_COUNTERS = {
    "direct_values": "Values transferred directly to or from the host pool.",
    "staged_values": "Values copied through the gateway's shared memory.",
    "inline_values": "Values copied through the gateway's socket.",
}


@cache
def _recorders() -> dict[str, Callable[[float], None]]:
    """Create the metrics once per process, because a backend can be detached and attached again."""
    counters = COUNTERS | _CLIENT_COUNTERS
    return {
        **{name: Counter(f"sglang:akv_{name}", text).inc for name, text in counters.items()},
        **{
            name: Histogram(f"sglang:akv_{name}", text, buckets=LATENCY_BUCKETS).observe
            for name, text in HISTOGRAMS.items()
        },
    }


@cache
def _abandoned_counter() -> Counter:
    text = "Pages that SGLang computed or dropped although a lookup found them, or that it did not look up."
    return Counter("sglang:akv_abandoned_blocks", text, ["reason"])


@cache
def _fingerprint_gauge() -> Gauge:
    text = "1 for the current digest of each part of the fingerprint. Engines share pages if all are equal."
    return Gauge("sglang:akv_fingerprint_info", text, ["part", "digest"], multiprocess_mode="livemax")


class MetricsExporter:
    """Copies one rank's statistics and fingerprint into the process's Prometheus metrics."""

    def __init__(self, store: BlockStore) -> None:
        self._store = store
        self._recorders = _recorders()
        self._lock = threading.Lock()
        self._exported = store.client.counters
        self._parts: Mapping[str, str] = {}

    def set_fingerprint(self, parts: Mapping[str, str]) -> None:
        """Replace the exported digests, by part. Thread-safe."""
        with self._lock:
            # Set outdated series to 0, because multiprocess metrics cannot remove a series.
            for part, digest in self._parts.items() - parts.items():
                _fingerprint_gauge().labels(part, digest).set(0)
            for part, digest in parts.items():
                _fingerprint_gauge().labels(part, digest).set(1)
            self._parts = parts

    def count_abandoned(self, reason: str, pages: int) -> None:
        """Count the pages of a hit that were not used. Thread-safe."""
        _abandoned_counter().labels(reason).inc(pages)

    def export(self) -> None:
        """Move the statistics recorded since the previous call into the metrics. Thread-safe."""
        samples = self._store.stats.drain()
        with self._lock:
            previous = self._exported
            self._exported = self._store.client.counters
            samples |= {name: [self._exported[name] - previous[name]] for name in _CLIENT_COUNTERS}
        for name, values in samples.items():
            for value in values:
                self._recorders[name](value)
