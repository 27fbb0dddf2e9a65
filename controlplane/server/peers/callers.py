"""Finds the servers that ask for this server's cards, but are missing from its `--peers`. No I/O."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from controlplane.server.peers.messages import MAX_ADDRESSES, Inquiry

# A caller is reported once it has been unlisted for this long, which leaves DNS time to publish a new server.
# A caller is forgotten after the same time without a request.
UNLISTED_SECONDS = 15.0


@dataclass(frozen=True, slots=True)
class _Caller:
    host: str
    first_seen: float
    last_seen: float


class UnlistedCallers:
    """The recent callers that are not peers, by their IP address. Times are in monotonic seconds."""

    def __init__(self) -> None:
        self._callers: dict[str, _Caller] = {}

    def record(self, address: str, inquiry: Inquiry, listed: Collection[str], now: float) -> None:
        """Record a request from `address`. `listed` holds the addresses and the instances of the peers."""
        self._callers = self._recent(now)
        previous = self._callers.pop(address, None)
        is_listed = address in listed or inquiry.instance in listed
        if not is_listed and len(self._callers) < MAX_ADDRESSES:
            self._callers[address] = _Caller(inquiry.host, previous.first_seen if previous else now, now)

    def hosts(self, now: float) -> dict[str, str]:
        """Return the host name of each caller that has been unlisted for `UNLISTED_SECONDS`."""
        return {
            address: caller.host
            for address, caller in self._recent(now).items()
            if caller.last_seen - caller.first_seen >= UNLISTED_SECONDS
        }

    def _recent(self, now: float) -> dict[str, _Caller]:
        callers = self._callers.items()
        return {address: caller for address, caller in callers if now - caller.last_seen < UNLISTED_SECONDS}
