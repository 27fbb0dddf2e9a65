"""Concurrency and rate limits that each host's API applies to each certificate name.

Administrators and hosts have no quota, because they can stop the cluster anyway.
"""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict

from controlplane.base.request_errors import ResourceExhausted
from controlplane.security.pki import Identity, Role

# Maximum calls, running or queued, per certificate name. A thousand gateways may share a name, and each
# gateway has up to two calls open.
MAX_OPEN_CALLS = {Role.GATEWAY: 2048, Role.AGENT: 8}
# Maximum running calls per name and method. The limit is per method, so that ReportGateway calls that wait
# for a hung leader do not block the gateways' GetMembers calls.
MAX_RUNNING_CALLS = 8
# Maximum size of a unary request. Streamed messages are subject only to the gRPC server's size limit.
MAX_REQUEST_BYTES = 256 << 10
# For the rate limit, a request counts as one extra call for every BYTES_PER_CALL of its size.
BYTES_PER_CALL = 1024
# After an idle period, a caller may send this many seconds' worth of calls in one burst.
BURST_SECONDS = 2.0
# A rate-limited call is rejected if it would start less than this long before its deadline. In a long queue,
# the whole rate would otherwise be spent on calls that have no time left to finish.
FINISH_SECONDS = 1.0


class CallQuota:
    """The quota of one gateway or agent certificate name. Excess calls delay only callers with that name."""

    def __init__(self, identity: Identity) -> None:
        self._identity = identity
        self._open_calls = 0
        self._turns: defaultdict[str, asyncio.Semaphore] = defaultdict(
            lambda: asyncio.Semaphore(MAX_RUNNING_CALLS)
        )
        self._ready_at: dict[str, float] = {}

    def open_call(self) -> None:
        """Count a call as open until `close_call`.

        Raises:
            ResourceExhausted: Too many calls are open.
        """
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
        """Wait until the rate limit allows another call. A call cancelled while waiting uses no quota.

        Args:
            method: The full gRPC method name. Each method is limited separately.
            calls_per_second: The rate limit.
            request_bytes: Size of the request. A large request counts as several calls.
            seconds_left: Time until the call's deadline, or infinity.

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
