"""Single requests to the gateway, which turn every failure into a miss within a deadline."""

from __future__ import annotations

import ctypes
import logging
import math
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import takewhile
from typing import Any, Generic, TypeAlias, TypeVar

from akv_client.client import Client
from akv_client.request import Request
from akv_client.transfer.stats import Stats
from akv_client.transfer.tasks import completion
from akv_client.values import MEMORY_CARD

logger = logging.getLogger(__name__)

_T = TypeVar("_T")

Block: TypeAlias = memoryview | list[memoryview]
"""The memory of one value. A list of non-adjacent pieces requires an extra copy."""

# A reply that arrives after this fraction of the timeout counts as timed out. The gateway stops a little
# before the client's timeout, so that its partial result arrives in time.
_TIMED_OUT_FRACTION = 3 / 4


@lru_cache(maxsize=64)
def _array_type(size: int) -> Any:
    return ctypes.c_ubyte * size


def memory_at(address: int, size: int) -> memoryview:
    """Return a view of memory that an engine describes by address. The engine must keep it mapped."""
    return memoryview(_array_type(size).from_address(address))


def block_size(block: Block) -> int:
    """Return the size of a block in bytes."""
    return sum(piece.nbytes for piece in block) if isinstance(block, list) else block.nbytes


def client_of(client: Client, tenant: str | None) -> Client:
    """Return a client for the blocks and counts of a tenant, or `client` for requests without a tenant."""
    return client if tenant is None else client.for_tenant(tenant)


@dataclass(frozen=True)
class Reply(Generic[_T]):
    """The result of a request.

    Attributes:
        card: The id of the card that a lookup located: the anchor's card if the lookup had an anchor, or else
            the card with the last key found. The id is 0 for loads, stores and lookups that located no card.
        timed_out: The gateway may have stopped at its deadline, so that `value` is partial.
        own_card: See `Request.own_card`.
        own_keys: See `Request.own_keys`.
        memory_keys: See `Request.memory_keys`.
    """

    value: _T
    card: int = 0
    timed_out: bool = False
    own_card: int = 0
    own_keys: bytes = b""
    memory_keys: bytes = b""

    @property
    def other_card(self) -> int:
        """`card`, or 0 if the lookup found keys only in memory and on the gateway's own cards."""
        return 0 if self.card in (self.own_card, MEMORY_CARD) else self.card

    @property
    def own_prefix(self) -> int:
        """The number of leading keys that the memory tier or the gateway's own cards have."""
        return sum(takewhile(bool, self.own_keys))


@dataclass(frozen=True)
class Gateway:
    """A connection to the gateway, with its request statistics and its request timeout in seconds."""

    client: Client
    stats: Stats
    io_timeout: float

    async def call(
        self, operation: str, submit: Callable[..., Request[_T]], miss: _T, deadline: float = math.inf
    ) -> Reply[_T]:
        """Send a request, unless the gateway is unavailable or the deadline has passed.

        Args:
            operation: "lookup", "load" or "store", for the statistics.
            submit: A `submit_*` method of the client, with all arguments bound except `timeout`.
            miss: The value to return if the request is not sent, or the client raises an exception.
            deadline: The `time.monotonic()` value at which the request times out. `io_timeout` also applies.

        Returns:
            The client's result, or `miss`. No exception of the client reaches the caller.
        """
        started = time.monotonic()
        timeout = min(deadline - started, self.io_timeout)
        reply = Reply(miss)
        answered = False
        if timeout > 0 and self.client.connected:
            try:
                request = submit(timeout=timeout)
                value = await completion(request)
            except Exception:  # Even a client bug must be a miss, not a failed engine request.
                logger.exception("akv %s failed", operation)
            else:
                seconds = time.monotonic() - started
                self.stats.record(f"{operation}_seconds", seconds)
                timed_out = seconds >= timeout * _TIMED_OUT_FRACTION
                reply = Reply(
                    value, request.card, timed_out, request.own_card, request.own_keys, request.memory_keys
                )
                answered = seconds < timeout and self.client.connected
        if operation == "lookup" and not answered:
            self.stats.record("lookup_failures", 1)
        return reply

    def is_busy(self, buffers: Sequence[Block]) -> bool:
        """Return True if the gateway may still access any of the buffers of a failed transfer."""
        return any(map(self.client.is_busy, buffers))
