"""A client's counters, last error and logger."""

from __future__ import annotations

import copy
import logging

from akv_client.errors import ClientError

logger = logging.getLogger("akv_client")

_COUNTERS = (
    "sessions",
    "sessions_lost",
    "protocol_errors",
    "unavailable",
    "deadlines",
    "refused",
    "cancelled",
    "direct_values",
    "staged_values",
    "inline_values",
    "busy_values",
    "too_large_values",
    "hits_discarded",
    "regions_refused",
    "arenas_reduced",
    "pure_python",
    "completions_dropped",
)


class Diagnostics:
    def __init__(self) -> None:
        self.counters = dict.fromkeys(_COUNTERS, 0)
        self.last_error: ClientError | None = None
        self._logged: set[str] = set()

    def record_error(self, error: ClientError) -> None:
        # The copy has no traceback, which would keep the caller's buffers pinned.
        self.last_error = copy.copy(error)

    def count_and_log_once(
        self, counter: str, amount: int, message: str, *args: object, level: int = logging.WARNING
    ) -> None:
        self.counters[counter] += amount
        if message not in self._logged:
            self._logged.add(message)
            logger.log(level, f"{message} (logged once, counted in {counter})", *args)
