"""The queue of join requests."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from controlplane.etcd import codec, kv
from controlplane.etcd.client import EtcdClient
from controlplane.etcd.membership_records import (
    JOINS_PREFIX,
    JoinRecord,
    clear_join,
    read_join,
    read_joins,
    write_join,
)
from tests.support.etcd import EtcdCluster

FIRST, SECOND = JoinRecord("h1", "http://h1:2380"), JoinRecord("h2", "http://h2:2380", 7)


@pytest.fixture
async def client(etcd: EtcdCluster) -> AsyncIterator[EtcdClient]:
    async with EtcdClient(etcd.endpoints, call_seconds=10.0) as client:
        yield client


async def test_repeated_request_keeps_its_position(client: EtcdClient) -> None:
    assert await write_join(client, FIRST)
    assert await write_join(client, SECOND)
    assert not await write_join(client, FIRST), "an unchanged request is not rewritten"
    assert await read_joins(client) == (FIRST, SECOND)
    assert await clear_join(client, "h1")
    assert await read_joins(client) == (SECOND,)


async def test_resubmitted_request_moves_to_the_back(client: EtcdClient) -> None:
    await write_join(client, FIRST)
    await write_join(client, SECOND)
    refused = JoinRecord(FIRST.host, FIRST.peer_url, 0, "its learner never started")
    await write_join(client, refused)
    assert await read_joins(client) == (refused, SECOND)
    assert await read_join(client, "h1") == refused
    assert await write_join(client, FIRST)
    assert await read_joins(client) == (SECOND, FIRST)


async def test_refused_field_is_optional(client: EtcdClient) -> None:
    value = codec.encode({"peer_url": "http://h3:2380", "replaces": 0})
    await client.txn([], [kv.put(JOINS_PREFIX + b"h3", value)])
    assert await read_joins(client) == (JoinRecord("h3", "http://h3:2380"),)
    assert await read_join(client, "nobody") is None
