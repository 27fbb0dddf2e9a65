"""The gRPC options that every client of akv uses, and a channel that follows the leader."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import grpc

from controlplane.base.request_errors import Unavailable

# Ignore the environment's HTTP proxy, and share no connection or reconnect backoff with another channel.
DIRECT_OPTIONS = (("grpc.enable_http_proxy", 0), ("grpc.use_local_subchannel_pool", 1))
# A list of tenants may exceed gRPC's default limit of 4 MiB.
LARGE_RESPONSES = ("grpc.max_receive_message_length", 64 << 20)
RETRY_ADVICE = "retry in a few seconds, or see clustercli alarms"

ChannelFactory = Callable[[str], grpc.aio.Channel]


class LeaderChannel:
    """A lazily opened channel from a follower to the current leader. `current` is None while it is closed."""

    def __init__(self, open_channel: ChannelFactory) -> None:
        self._open_channel = open_channel
        self._leader_api = ""
        self._open_calls: Counter[grpc.aio.Channel] = Counter()
        self.current: grpc.aio.Channel | None = None

    @asynccontextmanager
    async def use(self, leader_api: str) -> AsyncIterator[grpc.aio.Channel]:
        """Yield the channel to `leader_api` for one call. Raises Unavailable if that address is empty."""
        if not leader_api:
            raise Unavailable(f"no leader is elected: {RETRY_ADVICE}")
        if leader_api != self._leader_api:
            await self.close()
        if self.current is None:
            self._leader_api = leader_api
            self.current = self._open_channel(leader_api)
        channel = self.current
        self._open_calls[channel] += 1
        try:
            yield channel
        finally:
            self._open_calls[channel] -= 1
            await self._close_if_unused(channel)

    async def close(self) -> None:
        """Close the channel once its calls complete. The next call opens a new channel."""
        channel, self.current = self.current, None
        if channel is not None:
            await self._close_if_unused(channel)

    async def _close_if_unused(self, channel: grpc.aio.Channel) -> None:
        # Close only an idle channel, because closing cancels the calls that other requests have in flight.
        if channel is not self.current and not self._open_calls[channel]:
            del self._open_calls[channel]
            await channel.close()
