"""A TCP relay that delays a server's responses."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, suppress

from controlplane.base.addresses import parse_host_port
from controlplane.base.tasks import cancel_and_wait


@asynccontextmanager
async def slow_link(server: str, delay_seconds: float) -> AsyncIterator[str]:
    """Yield a `HOST:PORT` that leads to `server`."""
    target = parse_host_port(server)
    copies: list[asyncio.Task[None]] = []

    async def connect(from_client: asyncio.StreamReader, to_client: asyncio.StreamWriter) -> None:
        from_server, to_server = await asyncio.open_connection(target.host, target.port)
        copies.append(asyncio.create_task(_copy(from_client, to_server, 0)))
        copies.append(asyncio.create_task(_copy(from_server, to_client, delay_seconds)))

    async with await asyncio.start_server(connect, "127.0.0.1") as relay:
        try:
            yield f"127.0.0.1:{relay.sockets[0].getsockname()[1]}"
        finally:
            await cancel_and_wait(*copies)


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, delay_seconds: float) -> None:
    with closing(writer), suppress(ConnectionError):
        while data := await reader.read(1 << 16):
            await asyncio.sleep(delay_seconds)
            writer.write(data)
