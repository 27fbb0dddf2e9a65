"""gRPC handlers for RecoveryService. The RPCs are documented in `protos/`."""

from __future__ import annotations

from contextlib import aclosing
from typing import Any

import grpc

from akv.v1 import recovery_pb2 as pb
from akv.v1 import recovery_pb2_grpc
from controlplane.cluster.api.handlers import CHANGE_SECONDS, READ_SECONDS, RpcRunner
from controlplane.cluster.recovery.admin import RecoveryAdmin


class RecoveryServicer(recovery_pb2_grpc.RecoveryServiceServicer):
    """Handlers for backup, restore, recovery and fencing."""

    def __init__(self, host: str, admin: RecoveryAdmin) -> None:
        self._run = RpcRunner(host).run
        self._admin = admin

    def register(self, server: grpc.aio.Server) -> str:
        """Add the service to `server` and return its full name."""
        recovery_pb2_grpc.add_RecoveryServiceServicer_to_server(self, server)
        return "akv.v1.RecoveryService"

    async def RecoverCluster(self, request: Any, context: Any) -> pb.RecoverClusterResponse:
        return await self._run(context, CHANGE_SECONDS, lambda _: self._admin.recover(request.dry_run))

    # The generated stubs do not cover handlers that write through the context.
    async def BackupCluster(self, request: Any, context: Any) -> None:  # type: ignore[override]
        async def send(_: float) -> None:
            async with aclosing(self._admin.backup()) as chunks:
                async for chunk in chunks:
                    await context.write(pb.BackupClusterResponse(chunk=chunk))

        await self._run(context, CHANGE_SECONDS, send)

    async def RestoreCluster(self, request_iterator: Any, context: Any) -> pb.RestoreClusterResponse:
        chunks = (request.chunk async for request in request_iterator)
        return await self._run(context, CHANGE_SECONDS, lambda _: self._admin.restore(chunks))

    async def ExchangeEpoch(self, request: Any, context: Any) -> pb.ExchangeEpochResponse:
        return await self._run(context, READ_SECONDS, lambda _: self._admin.exchange_epoch(request))
