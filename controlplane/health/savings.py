"""Describes what the cache has saved, for the status and for the last line of a server."""

from controlplane.base.units import duration_text


def saving_text(seconds: float | None) -> str:
    """Format `TrafficTotals.saved_prefill_seconds`."""
    if seconds is None:
        return "an unknown time of prefill (the estimate needs a prompt that the engine computes)"
    if not seconds:
        return "no prefill"
    duration = f"{seconds:.2g} s" if seconds < 10 else duration_text(seconds)
    return f"about {duration} of prefill (an estimate)"
