"""The pool of etcd endpoints."""

from __future__ import annotations

import asyncio

import pytest

from akv.etcd import etcd_pb2
from controlplane.etcd.endpoints import CallFailed, EndpointPool, await_rpc


async def test_closing_the_pool_ends_the_grace_period_of_a_removed_endpoint() -> None:
    pool = EndpointPool(["127.0.0.1:1", "127.0.0.1:2"], None)
    call = pool.get("127.0.0.1:1").kv.Range(etcd_pb2.RangeRequest(), wait_for_ready=True, timeout=5)
    pool.replace(["127.0.0.1:2"])
    await asyncio.sleep(0)  # starts the grace period
    await pool.close()
    with pytest.raises(CallFailed, match="connection closed"):
        await await_rpc(call)
