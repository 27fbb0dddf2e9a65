"""The reasons for which an engine computes a block that it looked up (docs/guide/monitor.md)."""

# Reasons why a lookup did not find a block.
LOOKUP_MISSES = {
    "lookup_absent": "on no card: new, evicted, or stored with another fingerprint",
    "lookup_unavailable": "possibly on a card that is unavailable",
    "lookup_timeout": "a card did not answer the lookup in time",
    "lookup_declined": "not looked up, because the gateway or a card was overloaded",
}
# Reasons why a block that a lookup found was computed anyway. Connectors report these reasons.
LOAD_MISSES = {
    "load_declined": "found, but recomputing was faster than the busy card",
    "load_failed": "found, but the load failed",
    "load_unusable": "found, but the engine could not resume there",
}
MISS_REASONS = LOOKUP_MISSES | LOAD_MISSES
