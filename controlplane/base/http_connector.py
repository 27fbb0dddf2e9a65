"""Bounds for HTTP clients: a deadline for name resolution, and a size limit for responses."""

from __future__ import annotations

import socket

import aiohttp
from aiohttp.abc import AbstractResolver, ResolveResult

from controlplane.base.resolver import resolve


class _Resolver(AbstractResolver):
    def __init__(self, seconds: float) -> None:
        self._seconds = seconds

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_INET
    ) -> list[ResolveResult]:
        return [
            ResolveResult(
                hostname=host,
                host=address,
                port=port,
                family=socket.AF_INET6 if ":" in address else socket.AF_INET,
                proto=0,
                flags=socket.AI_NUMERICHOST | socket.AI_NUMERICSERV,
            )
            for address in await resolve(host, self._seconds)
        ]

    async def close(self) -> None:
        pass


def new_connector(resolve_seconds: float) -> aiohttp.TCPConnector:
    """Return an aiohttp connector that resolves names for every connection. Needs a running event loop.

    Args:
        resolve_seconds: Timeout of one resolution. A request whose resolution fails raises
            ClientConnectorDNSError.
    """
    return aiohttp.TCPConnector(resolver=_Resolver(resolve_seconds), use_dns_cache=False)


async def read_body(response: aiohttp.ClientResponse, limit: int) -> bytes | None:
    """Return the response's body, or None as soon as it exceeds `limit` bytes."""
    body = bytearray()
    async for chunk in response.content.iter_any():
        body += chunk
        if len(body) > limit:
            return None
    return bytes(body)
