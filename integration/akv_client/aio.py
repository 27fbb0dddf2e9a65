"""The asyncio client."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Sequence
from typing import Any, TypeVar

from akv_client._transport.operations import ClearNamespace, Delete, Exists, MatchPrefix, Operation, Stats
from akv_client._transport.transfers import Get, Put
from akv_client.client import BaseClient
from akv_client.config import ClientConfig
from akv_client.values import GetResult, Key, Status, Value

_T = TypeVar("_T")


class AsyncClient(BaseClient):
    """`Client` with coroutines in place of the blocking calls. Cancelling a task cancels its request.

    Every `timeout` is in seconds and defaults to the client's.
    """

    @classmethod
    async def connect(
        cls, socket: str | os.PathLike[str] | None = None, *, namespace: str, **options: Any
    ) -> AsyncClient:
        """See `akv_client.connect`."""
        client = cls(ClientConfig(socket=socket, namespace=namespace, **options))
        await asyncio.to_thread(client._wait_for_first_attempt)
        return client

    async def __aenter__(self) -> AsyncClient:
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        await self.close()

    async def close(self) -> None:
        """See `Client.close`."""
        await asyncio.to_thread(self._close)

    async def match_prefix(self, keys: Sequence[Key], *, timeout: float | None = None) -> int:
        """See `Client.match_prefix`."""
        return await self._call(MatchPrefix(keys, self._timeout(timeout)))

    async def exists(self, keys: Sequence[Key], *, timeout: float | None = None) -> list[bool]:
        """See `Client.exists`."""
        return await self._call(Exists(keys, self._timeout(timeout)))

    async def get(
        self, keys: Sequence[Key], buffers: Sequence[Value], *, timeout: float | None = None
    ) -> list[GetResult]:
        """See `Client.get`."""
        return await self._call(Get(keys, buffers, self._timeout(timeout)))

    async def put(
        self,
        keys: Sequence[Key],
        buffers: Sequence[Value],
        prefix: Sequence[Key] = (),
        *,
        timeout: float | None = None,
    ) -> list[Status]:
        """See `Client.put`."""
        return await self._call(Put(keys, buffers, prefix, self._timeout(timeout)))

    async def delete(self, keys: Sequence[Key], *, timeout: float | None = None) -> list[bool]:
        """See `Client.delete`."""
        return await self._call(Delete(keys, self._timeout(timeout)))

    async def clear_namespace(self, *, timeout: float | None = None) -> bool:
        """See `Client.clear_namespace`."""
        return await self._call(ClearNamespace(self._timeout(timeout)))

    async def stats(self, *, timeout: float | None = None) -> dict[str, int]:
        """See `Client.stats`."""
        return await self._call(Stats(self._timeout(timeout)))

    async def _call(self, operation: Operation[_T]) -> _T:
        loop, done = asyncio.get_running_loop(), asyncio.Event()

        def wake() -> None:
            operation.publish()
            with contextlib.suppress(RuntimeError):  # The loop has been closed.
                loop.call_soon_threadsafe(done.set)

        operation.listener = wake
        try:
            self._dispatcher.submit(operation)
            await done.wait()
        except BaseException:
            # Blocks the loop only for copies in progress. Awaiting instead could be cancelled again.
            self._dispatcher.abandon(operation)
            raise
        return self._dispatcher.result(operation)
