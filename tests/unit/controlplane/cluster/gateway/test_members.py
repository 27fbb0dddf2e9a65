"""Discovery of etcd members."""

from __future__ import annotations

from typing import Any

import grpc
import pytest

from akv.v1 import cluster_pb2
from controlplane.base.addresses import HostPort
from controlplane.cluster.gateway.members import MembersError, MemberSource, fetch_members
from tests.support.addresses import LoopbackNet, free_port
from tests.support.gateway_plans import UUID
from tests.support.grpc_peers import ClusterHost

ETCD = "127.0.0.1:2379"


@pytest.fixture
def member_hosts(loopback_net: LoopbackNet) -> Any:
    hosts = [ClusterHost(loopback_net.host(number), UUID, [ETCD]) for number in (1, 2)]
    yield hosts
    for host in hosts:
        host.stop()


def address_of(host: ClusterHost) -> HostPort:
    return HostPort(host.address, host.port)


def check_uuid(uuid: str) -> str | None:
    return None if uuid == UUID else f"it belongs to cluster {uuid}"


async def test_responding_host_stays_preferred(
    member_hosts: list[ClusterHost], loopback_net: LoopbackNet
) -> None:
    dead = HostPort(loopback_net.host(9), free_port(loopback_net.host(9)))
    source = MemberSource([dead, *map(address_of, member_hosts)], 15.0)
    for _ in range(3):
        assert (await source.find(check_uuid)).members.host == address_of(member_hosts[0])
    assert (member_hosts[0].calls, member_hosts[1].calls) == (3, 0)


async def test_host_that_lists_members_but_fails_other_calls_is_left(member_hosts: list[ClusterHost]) -> None:
    async def unimplemented(channel: grpc.aio.Channel) -> None:
        call: Any = channel.unary_unary("/akv.v1.CacheService/Missing")
        await call(b"", timeout=15.0)

    source = MemberSource(list(map(address_of, member_hosts)), 15.0)
    for host in member_hosts * 2:
        assert (await source.find(check_uuid)).members.host == address_of(host)
        with pytest.raises(MembersError):
            await source.call_current(unimplemented)


async def test_foreign_host_is_reported_once_and_skipped(
    member_hosts: list[ClusterHost],
) -> None:
    member_hosts[0].uuid = "other"
    source = MemberSource(list(map(address_of, member_hosts)), 15.0)
    found = await source.find(check_uuid)
    assert found.members.host == address_of(member_hosts[1])
    assert found.refused == (f"{address_of(member_hosts[0])}: it belongs to cluster other",)
    source.deprioritize(found.members)
    assert (await source.find(check_uuid)).refused == ()


async def test_error_lists_every_host(member_hosts: list[ClusterHost]) -> None:
    member_hosts[0].uuid = "other"
    member_hosts[1].endpoints = []
    source = MemberSource(list(map(address_of, member_hosts)), 15.0)
    with pytest.raises(MembersError) as caught:
        await source.find(check_uuid)
    assert "belongs to cluster other" in str(caught.value)
    assert "lists no started etcd member" in str(caught.value)


@pytest.mark.parametrize(
    ("url", "message"),
    [
        ("https://127.0.0.1:2379", "must begin with http://"),
        ("http://192.0.2.1:2379", "not a loopback address"),
        ("http://127.0.0.1", "an invalid etcd address"),
        ("http://storage-1:2379", "not a loopback address"),
    ],
)
async def test_unsafe_member_urls_are_rejected(
    member_hosts: list[ClusterHost], monkeypatch: pytest.MonkeyPatch, url: str, message: str
) -> None:
    answer = cluster_pb2.GetMembersResponse(
        cluster_uuid=UUID, members=[cluster_pb2.Member(host="h", client_urls=[url], started=True)]
    )
    monkeypatch.setattr(member_hosts[0], "answer", lambda: answer)
    with pytest.raises(MembersError, match=message):
        await fetch_members(address_of(member_hosts[0]), 15.0)


async def test_learners_and_unstarted_members_are_skipped(
    member_hosts: list[ClusterHost], monkeypatch: pytest.MonkeyPatch
) -> None:
    members = [
        cluster_pb2.Member(host="a", client_urls=["http://127.0.0.1:1"], started=True),
        cluster_pb2.Member(host="b", client_urls=["http://127.0.0.1:2"], started=True, learner=True),
        cluster_pb2.Member(host="c", client_urls=["http://127.0.0.1:3"]),
    ]
    answer = cluster_pb2.GetMembersResponse(cluster_uuid=UUID, members=members)
    monkeypatch.setattr(member_hosts[0], "answer", lambda: answer)
    assert (await fetch_members(address_of(member_hosts[0]), 15.0)).endpoints == ("127.0.0.1:1",)


async def test_plaintext_requires_a_loopback_host() -> None:
    with pytest.raises(MembersError, match="is not a loopback address"):
        await fetch_members(HostPort("192.0.2.1", 5000), 15.0)


async def test_host_that_missed_a_recovery_is_left_for_good(member_hosts: list[ClusterHost]) -> None:
    old, recovered = member_hosts
    source = MemberSource(list(map(address_of, member_hosts)), 15.0)
    await source.survey(UUID)
    recovered.epoch = 7
    assert (await source.find(check_uuid)).members.host == address_of(old)
    for _ in member_hosts:
        await source.survey(UUID)
    assert (await source.find(check_uuid)).members.host == address_of(recovered)
    recovered.stop()
    with pytest.raises(MembersError, match="missed a recovery"):
        await source.find(check_uuid)


async def test_first_survey_finds_an_earlier_recovery(member_hosts: list[ClusterHost]) -> None:
    member_hosts[1].epoch = 7
    source = MemberSource(list(map(address_of, member_hosts)), 15.0)
    await source.survey(None)
    await source.find(check_uuid)
    await source.survey(UUID)
    assert (await source.find(check_uuid)).members.host == address_of(member_hosts[1])
