"""A poll that skips the records must return exactly what reading them would, on a real etcd."""

from __future__ import annotations

import shutil
from collections.abc import AsyncIterator
from pathlib import Path
from uuid import uuid4

import pytest

from controlplane.etcd import schema
from controlplane.etcd.errors import StoreUnavailable
from controlplane.etcd.membership import compact
from controlplane.etcd.snapshot import SnapshotPoller, read_snapshot
from controlplane.model.cards import Health
from tests.support.cluster_records import ClusterRecords
from tests.support.counting_client import CountingClient
from tests.support.etcd import EtcdCluster, EtcdMember, run_etcd


def create_records(member: EtcdMember, uuid: str | None = None, serial: str = "L0P0") -> ClusterRecords:
    records = ClusterRecords(member, uuid or str(uuid4()))
    records.create()
    records.join(serial)
    return records


@pytest.fixture
async def client(etcd: EtcdCluster) -> AsyncIterator[CountingClient]:
    async with CountingClient(etcd.endpoints, call_seconds=15.0) as client:
        yield client


async def test_idle_poll_is_one_call_without_the_records(etcd: EtcdCluster, client: CountingClient) -> None:
    create_records(etcd.members[0])
    poller = SnapshotPoller(client)
    first, calls = await poller.poll(), client.counts.calls
    assert await poller.poll() is first
    assert client.counts.calls == calls + 1


@pytest.mark.parametrize("has_cards", [True, False])
async def test_other_writes_and_compaction_cause_no_read(
    etcd: EtcdCluster, client: CountingClient, has_cards: bool
) -> None:
    records = create_records(etcd.members[0])
    if not has_cards:
        records.unlist(records.cards["L0P0"])
        records.delete(schema.node_key("host-L0P0"))
    poller = SnapshotPoller(client)
    first = await poller.poll()
    for key in (b"/akv/leader", b"/akv/fleet/nodes/a", b"/cluster", b"/targets0"):
        records.put(key, b"x")
    expected = await read_snapshot(client)
    await compact(client, expected.revision)
    confirmed, calls = await poller.poll(), client.counts.calls
    assert confirmed == expected
    assert confirmed.registry is first.registry
    assert await poller.poll() is confirmed
    assert client.counts.calls == calls + 1


async def test_every_change_is_found_without_a_watch(etcd: EtcdCluster, client: CountingClient) -> None:
    records = create_records(etcd.members[0])
    card = records.cards["L0P0"]

    def replace_a_key() -> None:
        records.delete(schema.health_key(card.host, card.device))
        records.put(schema.health_key(card.host, "xdp9"), b"unreadable")

    poller = SnapshotPoller(client)
    for change in (
        lambda: records.health(card, Health.SICK),
        lambda: records.join("L1P0"),
        replace_a_key,
        lambda: records.delete(schema.card_key(card.host, card.device)),
        lambda: records.delete(schema.registry_key(card.serial)),
        lambda: records.delete(schema.CONFIG_KEY),
    ):
        await poller.poll()
        change()
        assert await poller.poll() == await read_snapshot(client)


async def test_known_change_is_read_in_one_call(etcd: EtcdCluster, client: CountingClient) -> None:
    records = create_records(etcd.members[0])
    poller = SnapshotPoller(client)
    first, calls = await poller.poll(), client.counts.calls
    records.health(records.cards["L0P0"], Health.SICK)
    assert (await poller.poll(first.revision + 1)).health[0].health_xdp is Health.SICK
    assert client.counts.calls == calls + 1


@pytest.mark.parametrize("replacement", ["older revision", "other uuid", "other etcd"])
async def test_replaced_data_is_not_confirmed(tmp_path: Path, replacement: str) -> None:
    """A wiped member restarts with the same cluster ID, and may reach the same revision."""
    with run_etcd(tmp_path / "first") as cluster, run_etcd(tmp_path / "other") as other:
        member = cluster.members[0]
        records = create_records(member)
        if replacement == "older revision":
            records.put(b"/akv/leader", b"x")
        async with CountingClient(cluster.endpoints, call_seconds=15.0) as client:
            poller = SnapshotPoller(client)
            first = await poller.poll()
            if replacement == "other etcd":
                member = other.members[0]
                client.set_endpoints(other.endpoints)
            else:
                member.running.kill()
                shutil.rmtree(member.directory)
                cluster.restart(member)
            create_records(member, None if replacement == "other uuid" else records.uuid, "X0P0")
            expected = await read_snapshot(client)
            assert expected.revision == first.revision - (replacement == "older revision")
            assert await poller.poll() == expected


@pytest.mark.parametrize("suspended", ["the member", "its peers"])
async def test_member_without_quorum_confirms_nothing(etcd_cluster: EtcdCluster, suspended: str) -> None:
    """The Raft leader is the worst case: at first it does not know that it is alone."""
    leader = etcd_cluster.leader()
    create_records(leader)
    async with CountingClient([leader.endpoint], call_seconds=15.0) as client:
        poller = SnapshotPoller(client)
        await poller.poll()
        for member in etcd_cluster.members:
            if (member is leader) == (suspended == "the member"):
                member.running.suspend()
        client.call_seconds = 0.5
        with pytest.raises(StoreUnavailable):
            await poller.poll()
