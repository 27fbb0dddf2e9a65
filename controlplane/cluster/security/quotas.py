"""The share of one host's API that a certificate name may use.

Administrators and hosts have no quota, because they can stop the cluster anyway.
"""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict

from controlplane.base.request_errors import ResourceExhausted
from controlplane.base.security.pki import Identity, Role

# Running or waiting. A thousand gateways may share a name, and each has up to two calls open.
MAX_OPEN_CALLS = {Role.GATEWAY: 2048, Role.AGENT: 8}
# Per method, so that reports to a hung leader do not hold up member discovery.
MAX_RUNNING_CALLS = 8
# The messages of a stream have only the server's limit.
MAX_REQUEST_BYTES = 256 << 10
# Each renewal is written to etcd and to the audit log.
RENEWALS_PER_MINUTE = 60


class CallQuota:
    """The calls of one gateway or agent name. Its excess calls wait behind its own, not behind others'."""

    def __init__(self, identity: Identity) -> None:
        self._identity = identity
        self._open_calls = 0
        self._turns: defaultdict[str, asyncio.Semaphore] = defaultdict(
            lambda: asyncio.Semaphore(MAX_RUNNING_CALLS)
        )
        self._renewals = 0
        self._minute_ends_at = -math.inf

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

    def count_renewal(self, now: float) -> None:
        """Count a renewal at `now`, in monotonic seconds. Raises ResourceExhausted."""
        if now >= self._minute_ends_at:
            self._renewals, self._minute_ends_at = 0, now + 60
        if self._renewals >= RENEWALS_PER_MINUTE:
            raise ResourceExhausted(
                f"{self._identity} may renew {RENEWALS_PER_MINUTE} times a minute: try again later"
            )
        self._renewals += 1
