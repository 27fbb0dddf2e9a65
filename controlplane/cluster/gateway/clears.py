"""Passes the clients' namespace clears from the dataplane to the cluster.

See docs/internals/architecture.md#clears.
"""

from __future__ import annotations

import asyncio
import random
from functools import partial

import grpc

from akv.v1 import cache_pb2, cache_pb2_grpc, dataplane_pb2
from controlplane.base.backoff import Backoff
from controlplane.base.logging import LogRateLimiter, get_logger
from controlplane.cluster.gateway.members import MembersError, MemberSource
from controlplane.gateway.dataplane import DataplaneClient, DataplaneError
from controlplane.model.generations import MAX_NAMES_PER_WRITE
from controlplane.model.namespace_names import is_tenant, name_text

log = get_logger("clears")

CALL_SECONDS = 5.0
IDLE_SECONDS = 30.0
# The minimum interval limits the rate of etcd writes that a client can cause by clearing in a loop.
MIN_INTERVAL_SECONDS = 0.5
MAX_RETRY_SECONDS = 5.0


async def relay_clears(dataplane: DataplaneClient, hosts: MemberSource) -> None:
    """Send the dataplane's unrecorded clears to the cluster and acknowledge them, until cancelled.

    Only the dataplane stores the pending clears, so either gateway process may restart at any time.
    """
    backoff = Backoff(MIN_INTERVAL_SECONDS, MAX_RETRY_SECONDS)
    limiter = LogRateLimiter()
    request = dataplane_pb2.SyncClearsRequest()
    while True:
        try:
            nonces = await dataplane.sync_clears(request)
        except DataplaneError:  # The plan pusher logs an unreachable dataplane.
            request.wait_seconds = 0
            await asyncio.sleep(backoff.next())
            continue
        if not nonces:
            request = dataplane_pb2.SyncClearsRequest(wait_seconds=IDLE_SECONDS)
            backoff.reset()
            continue
        try:
            response = await hosts.call_current(partial(_record, nonces))
        except MembersError as error:
            if limiter.admit(None) is not None:
                names = [name_text(name) for name in sorted(nonces)[:10]]
                log.warning("Clear not recorded", error=str(error), namespaces=names)
            request = dataplane_pb2.SyncClearsRequest(wait_seconds=backoff.next())
        else:
            recorded = {name: nonces[name] for name in nonces.keys() & response.recorded}
            request = dataplane_pb2.SyncClearsRequest(recorded=recorded, revision=response.revision)
            backoff.reset()
        await asyncio.sleep(MIN_INTERVAL_SECONDS)


async def _record(nonces: dict[str, str], channel: grpc.aio.Channel) -> cache_pb2.RecordClearsResponse:
    stub: cache_pb2_grpc.CacheServiceAsyncStub = cache_pb2_grpc.CacheServiceStub(channel)
    # Choose the batch at random, so that clears which the cluster keeps refusing for exceeding the quota
    # cannot starve the remaining clears.
    shuffled = random.sample(list(nonces), len(nonces))
    # Half of each batch is reserved for namespaces, whose clears must not wait for thousands of tenants.
    reserved = [name for name in shuffled if not is_tenant(name)][: MAX_NAMES_PER_WRITE // 2]
    batch = list(dict.fromkeys(reserved + shuffled))[:MAX_NAMES_PER_WRITE]
    clears = {name: nonces[name] for name in batch}
    return await stub.RecordClears(cache_pb2.RecordClearsRequest(clears=clears), timeout=CALL_SECONDS)
