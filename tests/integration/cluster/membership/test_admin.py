"""Concurrent remove_node calls must leave one host enabled."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from controlplane.base.request_errors import RequestError
from controlplane.cluster.etcd.connection import EtcdConnection
from controlplane.cluster.etcd.member_file import Membership
from controlplane.cluster.membership.admin import HostsAdmin
from controlplane.cluster.membership.monitor import QuorumMonitor
from controlplane.model.cards import ClusterConfig, HostRecord
from controlplane.store.client import EtcdClient
from controlplane.store.cluster_records import read_host, update_host
from controlplane.store.writes import create_cluster
from tests.support.etcd import EtcdCluster

MEMBER = Membership("member", "h1", "http://h1:2380", "uuid", "kv-cache", "")
HOSTS = ("h1", "h2", "h3")


class Events:
    """EventSink that discards everything."""

    def record(self, kind: str, subject: str, text: str) -> None:
        """Discard the event."""


async def fill(client: EtcdClient) -> None:
    await create_cluster(client, ClusterConfig("kv-cache", 1.0, "uuid"))
    for host in HOSTS:
        await write(client, HostRecord(host, True, False, {"etcd_peer": f"http://{host}:2380"}))


async def write(client: EtcdClient, record: HostRecord) -> None:
    await update_host(client, record.host, lambda _: record)


async def enabled(client: EtcdClient) -> list[str]:
    records = [await read_host(client, host) for host in HOSTS]
    return [record.host for record in records if record is not None and record.enabled]


@pytest.mark.parametrize("order", [HOSTS, HOSTS[:2]], ids=["three", "two"])
async def test_concurrent_removals_keep_the_last_host(etcd: EtcdCluster, order: tuple[str, ...]) -> None:
    links = [EtcdConnection(etcd.endpoints[0]) for _ in order]
    async with EtcdClient(etcd.endpoints, call_seconds=5.0) as client:
        await fill(client)
        if len(order) == 2:
            await write(client, HostRecord("h3", False, False, {}))
        local: Any = SimpleNamespace(membership=MEMBER)
        for connection in links:
            await connection.sync_membership(MEMBER)
            connection.client.call_seconds = 5.0
        outcomes = await asyncio.gather(
            *(
                HostsAdmin(local, connection, QuorumMonitor(connection), Events()).remove_node(
                    host, False, 30.0
                )
                for host, connection in zip(order, links, strict=True)
            ),
            return_exceptions=True,
        )
        refused = [outcome for outcome in outcomes if isinstance(outcome, BaseException)]
        assert [type(error) for error in refused] == [RequestError], outcomes
        assert "is the cluster's last host" in str(refused[0])
        assert len(await enabled(client)) == 1
    for connection in links:
        await connection.close()
