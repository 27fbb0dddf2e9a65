"""The sources of an engine's prompt tokens (docs/guide/monitor.md)."""

from collections.abc import Mapping

# The names are those of the metrics and the JSON documents. The values are the words for people.
TOKEN_SOURCES = {
    "engine": "engine's cache",
    "memory": "akv memory",
    "drives": "akv drives",
    "peers": "akv peers",
    "computed": "computed",
}
RESTORED_SOURCES = ("memory", "drives", "peers")
# The dataplane's counters for the entries of `TenantCounts.counts`.
TENANT_COUNTERS = (*(f"tokens_{source}" for source in TOKEN_SOURCES), "prefill_saved_ms")


def restored_share(tokens: Mapping[str, float], sources: tuple[str, ...] = RESTORED_SOURCES) -> float | None:
    """Return the share of the tokens that the engines' own caches missed, and that came from `sources`."""
    missed = sum(count for source, count in tokens.items() if source != "engine")
    return sum(tokens.get(source, 0) for source in sources) / missed if missed else None
