"""The endpoints of the service's etcd client."""

from __future__ import annotations

from dataclasses import replace

from controlplane.cluster.etcd.connection import EtcdConnection
from controlplane.cluster.etcd.member_file import Membership, PeerHost


async def test_replacement_member_reaches_a_survivor_that_the_old_quorum_removed() -> None:
    survivor = PeerHost("survivor", "127.0.0.1:5000", "http://127.0.0.1:2379")
    fenced = Membership(
        "member",
        "old",
        "http://127.0.0.2:2380",
        "uuid",
        "kv-cache",
        "",
        member_id=1,
        peers=(survivor,),
        epoch=7,
    )
    connection = EtcdConnection("http://127.0.0.2:2379")
    try:
        await connection.sync_membership(fenced)
        connection.update_endpoints([])  # a late member list without the survivor
        assert "127.0.0.1:2379" not in connection.client.endpoints
        await connection.sync_membership(replace(fenced, member_id=2))
        assert "127.0.0.1:2379" in connection.client.endpoints
    finally:
        await connection.close()
