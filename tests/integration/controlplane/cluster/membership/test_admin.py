"""remove_node against concurrent removals and joins."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from akv.v1 import cluster_pb2
from controlplane.base.request_errors import InvalidRequest, PermissionDenied, RequestError, Unavailable
from controlplane.cluster.etcd.connection import EtcdConnection
from controlplane.cluster.etcd.member_file import Membership
from controlplane.cluster.membership.admin import HostsAdmin
from controlplane.cluster.membership.monitor import QuorumMonitor
from controlplane.etcd import pki_records
from controlplane.etcd.client import EtcdClient
from controlplane.etcd.cluster_records import read_host, update_host
from controlplane.etcd.writes import create_cluster
from controlplane.model.cards import ClusterConfig, HostRecord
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


@pytest.mark.parametrize("slow_step", ["revoke_name", "unless_revoked"])
async def test_a_host_cannot_outrun_its_revocation_by_joining_again(
    etcd: EtcdCluster, monkeypatch: pytest.MonkeyPatch, slow_step: str
) -> None:
    """Threat model: without abusing the CA key or etcd, a host cannot join under another host's name, or
    evade revocation by rejoining.
    """
    connection = EtcdConnection(etcd.endpoints[0])
    await connection.sync_membership(MEMBER)
    client = connection.client
    client.call_seconds = 15.0
    await fill(client)
    await write(client, HostRecord("h3", slow_step == "revoke_name", False, {}))
    await pki_records.claim_name(client, pki_records.NameRecord("h3", "host", "1", 1.0, "h1"))
    local: Any = SimpleNamespace(membership=MEMBER)
    admin = HostsAdmin(local, connection, QuorumMonitor(connection), Events(), secure=True)
    url = "https://192.0.2.3:2380"
    join = cluster_pb2.JoinClusterRequest(
        host="h3", client_url=url, peer_url=url, addresses={"etcd_peer": url}
    )
    step = getattr(pki_records, slow_step)

    async def join_before_the_revocation(*arguments: Any) -> Any:
        await admin.join_cluster(join)
        return await step(*arguments)

    async def revoke_during_the_join(*arguments: Any) -> Any:
        condition = await step(*arguments)
        await admin.remove_node("h3", False, 30.0, revoke=True)
        return condition

    with monkeypatch.context() as patch:
        if slow_step == "revoke_name":
            patch.setattr(pki_records, slow_step, join_before_the_revocation)
            await admin.remove_node("h3", False, 30.0, revoke=True)
        else:
            patch.setattr(pki_records, slow_step, revoke_during_the_join)
            with pytest.raises(Unavailable):
                await admin.join_cluster(join)
    with pytest.raises(PermissionDenied):
        await admin.join_cluster(join)
    with pytest.raises(InvalidRequest):
        await admin.remove_node("h1", False, 30.0, revoke=True)
    assert await enabled(client) == ["h1", "h2"]
    await connection.close()
