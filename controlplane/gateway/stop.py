"""The deadlines and log events of a dataplane's stop, on which its supervisors rely."""

# The time for disconnecting from the cards, in addition to `drain_timeout_ms`.
DISCONNECT_SECONDS = 4.0
# The time for writing the backlog. The automatic server's, the unit's and the pods' deadlines allow for it.
BACKLOG_SECONDS = 60.0
PROGRESS_EVENT = "Writing the backlog"
LOSS_EVENT = "Blocks lost at the stop"
# The time for closing the control socket, and for the process's exit.
_EXIT_SECONDS = 6.0


def stop_seconds(drain_timeout_ms: int) -> float:
    """Return the longest time from a dataplane's stop signal to its exit."""
    return drain_timeout_ms / 1000 + BACKLOG_SECONDS + DISCONNECT_SECONDS + _EXIT_SECONDS
