"""Bandwidth test over one TCP connection.

The client sends a greeting, then zeros for the test's duration. The server replies with the bytes received
and the elapsed nanoseconds, as two little-endian uint64 values.
"""

from __future__ import annotations

import asyncio
import struct
import time
from collections.abc import Callable
from dataclasses import dataclass

GREETING = b"akv-tcp-test-1\n"
CONNECT_SECONDS = 30.0
MARGIN_SECONDS = 10.0
MAX_MESSAGE = 16 << 20
_RESULT = struct.Struct("<QQ")


class TcpTestError(Exception):
    """The connection failed or timed out."""


@dataclass(frozen=True, slots=True)
class Transfer:
    """Bytes received by the server, and the time taken."""

    count: int
    seconds: float

    @property
    def gbps(self) -> float:
        return self.count * 8 / self.seconds / 1e9 if self.seconds > 0 else 0.0


async def serve(address: str, port: int, seconds: int, on_listening: Callable[[int], None]) -> Transfer:
    """Receive one test, or raise TcpTestError. `on_listening` is called with the bound port."""
    loop = asyncio.get_running_loop()
    result: asyncio.Future[Transfer] = loop.create_future()

    async def receive(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            transfer = await _receive(reader)
            writer.write(_RESULT.pack(transfer.count, round(transfer.seconds * 1e9)))
            await writer.drain()
            if not result.done():
                result.set_result(transfer)
        except (OSError, asyncio.IncompleteReadError, TcpTestError) as error:
            if not result.done():
                result.set_exception(TcpTestError(f"client connection failed: {error}"))
        finally:
            writer.close()

    try:
        server = await asyncio.start_server(receive, address, port, limit=1 << 20)
    except OSError as error:
        raise TcpTestError(f"can't listen at {address}: {error}") from error
    async with server:
        on_listening(server.sockets[0].getsockname()[1])
        try:
            async with asyncio.timeout(CONNECT_SECONDS + seconds + MARGIN_SECONDS):
                return await result
        except TimeoutError:
            raise TcpTestError("timed out waiting for the client") from None


async def send(peer: str, port: int, seconds: int, message_bytes: int) -> Transfer:
    """Send for `seconds` and return the server's measurement, or raise TcpTestError."""
    block = bytes(min(max(message_bytes, 1), MAX_MESSAGE))
    try:
        async with asyncio.timeout(CONNECT_SECONDS + seconds + MARGIN_SECONDS):
            reader, writer = await asyncio.open_connection(peer, port)
            try:
                writer.write(GREETING)
                deadline = time.monotonic() + seconds
                while time.monotonic() < deadline:
                    writer.write(block)
                    await writer.drain()
                writer.write_eof()
                count, nanoseconds = _RESULT.unpack(await reader.readexactly(_RESULT.size))
            finally:
                writer.close()
    except TimeoutError:
        raise TcpTestError(f"{peer}:{port} timed out") from None
    except (OSError, asyncio.IncompleteReadError) as error:
        raise TcpTestError(f"{peer}:{port}: {error}") from error
    return Transfer(count, nanoseconds / 1e9)


async def _receive(reader: asyncio.StreamReader) -> Transfer:
    if await reader.readexactly(len(GREETING)) != GREETING:
        raise TcpTestError("invalid greeting")
    started = time.monotonic()
    count = 0
    while data := await reader.read(1 << 20):
        count += len(data)
    return Transfer(count, time.monotonic() - started)
