"""The share of one host's API that a certificate name may use.

Administrators and hosts have no quota, because they can stop the cluster anyway.
"""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict

from controlplane.base.request_errors import ResourceExhausted
from controlplane.base.security.pki import Identity, Role

# Running or waiting. A thousand gateways may share a name, and each has up to two calls open.
MAX_OPEN_CALLS = {Role.GATEWAY: 2048, Role.AGENT: 8}
# Per method, so that reports to a hung leader do not hold up member discovery.
MAX_RUNNING_CALLS = 8
# The messages of a stream have only the server's limit.
MAX_REQUEST_BYTES = 256 << 10
# A larger request counts as several calls.
BYTES_PER_CALL = 1024
# A name that was idle may use this much of its rate at once.
BURST_SECONDS = 2.0
# A call stops waiting this long before its deadline. In a long queue, the whole rate would otherwise go to
# calls that have no time left to finish.
FINISH_SECONDS = 1.0


class CallQuota:
    """The calls of one gateway or agent name. Its excess calls wait behind its own, not behind others'."""

    def __init__(self, identity: Identity) -> None:
        self._identity = identity
        self._open_calls = 0
        self._turns: defaultdict[str, asyncio.Semaphore] = defaultdict(
            lambda: asyncio.Semaphore(MAX_RUNNING_CALLS)
        )
        self._ready_at: dict[str, float] = {}

    def open_call(self) -> None:
        """Count a call until `close_call`. Raises ResourceExhausted."""
        if self._open_calls >= MAX_OPEN_CALLS[self._identity.role]:
            raise ResourceExhausted(
                f"{self._identity} already has {self._open_calls} calls open on this host: try again later"
            )
        self._open_calls += 1

    def close_call(self) -> None:
        self._open_calls -= 1

    def turn(self, method: str) -> asyncio.Semaphore:
        """Return the semaphore that a call of `method` holds while it runs."""
        return self._turns[method]

    async def pace(
        self, method: str, calls_per_second: float, request_bytes: int, seconds_left: float
    ) -> None:
        """Wait until the rate allows another call of `method`. A call that is cancelled costs nothing.

        Raises:
            ResourceExhausted: The call would start too close to its deadline.
        """
        latest = time.monotonic() + seconds_left - FINISH_SECONDS
        while (delay := self._ready_at.get(method, 0.0) - time.monotonic()) > 0:
            if self._ready_at[method] > latest:
                raise ResourceExhausted(f"{self._identity} calls this method too often: try again later")
            await asyncio.sleep(delay)
        start = max(self._ready_at.get(method, 0.0), time.monotonic() - BURST_SECONDS)
        self._ready_at[method] = start + (1 + request_bytes // BYTES_PER_CALL) / calls_per_second
