"""An etcd client that counts its reads and writes."""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from dataclasses import dataclass
from typing import Any

from controlplane.etcd.client import EtcdClient
from controlplane.etcd.errors import StoreError


@dataclass(slots=True)
class CallCounts:
    """Counters of one client since its start."""

    calls: int = 0
    attempts: int = 0
    failed_calls: int = 0


class CountingClient(EtcdClient):
    def __init__(self, endpoints: Sequence[str], **options: Any) -> None:
        super().__init__(endpoints, **options)
        self.counts = CallCounts()

    async def call_member(self, *arguments: Any, **options: Any) -> Any:
        return await self._count(super().call_member(*arguments, **options))

    async def _call(self, *arguments: Any, **options: Any) -> Any:
        return await self._count(super()._call(*arguments, **options))

    async def _attempt(self, *arguments: Any, **options: Any) -> Any:
        self.counts.attempts += 1
        return await super()._attempt(*arguments, **options)

    async def _count(self, call: Awaitable[Any]) -> Any:
        self.counts.calls += 1
        try:
            return await call
        except StoreError:
            self.counts.failed_calls += 1
            raise
