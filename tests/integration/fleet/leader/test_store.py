"""Fleet records in a real etcd: round trips, fencing and delayed writes."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from dataclasses import replace
from typing import Any

import pytest
import pytest_asyncio

from akv.etcd import etcd_pb2 as etcd_pb
from controlplane.etcd import kv, schema, writes
from controlplane.etcd.client import EtcdClient
from controlplane.etcd.election import Leadership, LeadershipLost, campaign
from controlplane.etcd.errors import OutcomeUnknown
from controlplane.etcd.lease import Lease
from controlplane.etcd.writes import fenced_txn
from controlplane.fleet.catalogue import (
    Assignment,
    CatalogueError,
    ModelSpec,
    NodeRecord,
    Placement,
    Profile,
    check_model,
)
from controlplane.fleet.leader import store as fleet_store
from controlplane.fleet.leader.store import DesiredEngine, FleetStore
from tests.support.etcd import EtcdCluster

PROFILE = Profile(
    "p", "vllm", "0.11", ("--a", "{port}"), {"KEY": "v"}, 2, "H100", 1, 2, 3, "ib0", True, "w", 9, "/h", 5.0
)
MODEL = ModelSpec("m", 3, (PROFILE,), 4)
ASSIGNMENT = Assignment(
    "m/0", "m", PROFILE, (Placement("m-0-0", "gpu-1", 0, ("a", "b"), 7, 2),), "scaled down"
)


@pytest_asyncio.fixture
async def client(etcd: EtcdCluster) -> AsyncIterator[EtcdClient]:
    async with EtcdClient([etcd.endpoints[0]], call_seconds=60.0) as client:
        yield client


async def win_election(client: EtcdClient, name: str = "host-1") -> Leadership:
    won = await campaign(client, await Lease.grant(client, 60), name)
    assert won is not None
    return won


async def test_a_new_leader_reads_what_the_last_one_wrote(client: EtcdClient) -> None:
    first = await win_election(client)
    store = FleetStore(client, first)
    await store.load()
    nodes = [NodeRecord(f"gpu-{n}", n + 1, draining=n == 1, lost=n == 2) for n in range(250)]
    await store.put_model(MODEL)
    await store.put_assignments([ASSIGNMENT])
    await store.put_nodes(nodes)
    await store.put_engines((DesiredEngine("vllm", "1", "cuda"),))
    excluded = {f"m/{n}": {"gpu-1": 1e9 + n + 0.5, "gpu-2": 2e9} for n in range(150)}
    await store.put_node_exclusions(excluded)
    await store.put_node_exclusions({"m/0": {"gpu-2": 2e9}, "m/1": {}})
    excluded = {**excluded, "m/0": {"gpu-2": 2e9}}
    del excluded["m/1"]
    assert store.records.node_exclusions == excluded
    await first.lease.close()
    with pytest.raises(LeadershipLost):
        await store.put_node_exclusions({"m/2": {}})
    second = await win_election(client, "host-2")
    reloaded = FleetStore(client, second)
    await reloaded.load()
    assert reloaded.records.models == {"m": MODEL}
    assert reloaded.records.assignments == {"m/0": ASSIGNMENT}
    assert sorted(reloaded.records.nodes.values(), key=lambda n: n.incarnation) == nodes
    assert reloaded.records.node_exclusions == excluded
    assert reloaded.records.engines == (DesiredEngine("vllm", "1", "cuda"),)
    assert reloaded.term > store.term
    await reloaded.delete_model("m")
    await reloaded.delete_assignments(["m/0"])
    await reloaded.delete_node("gpu-7")
    await reloaded.load()
    assert (reloaded.records.models, reloaded.records.assignments) == ({}, {})
    assert len(reloaded.records.nodes) == 249
    await second.lease.close()


async def test_many_large_records_are_written_and_read_back(client: EtcdClient) -> None:
    """Together the records exceed both the request and the response size limit."""
    arguments = tuple(f"{n:03}" + "\x01" * 4000 for n in range(32))  # JSON escapes each to six bytes
    model = check_model(ModelSpec("m", 120, (Profile("p", "vllm", arguments=arguments),)))
    assignments = {
        name: Assignment(name, "m", model.profiles[0], (Placement(f"m-{n}-0", "gpu-1", 0, ()),))
        for n, name in enumerate(model.replica_ids())
    }
    leadership = await win_election(client)
    store = FleetStore(client, leadership)
    await store.load()
    await store.put_model(model)
    await store.put_assignments(list(assignments.values()))
    reloaded = FleetStore(client, leadership)
    await reloaded.load()
    assert reloaded.records.problems == []
    assert reloaded.records.assignments == assignments
    await store.delete_assignments(list(assignments))
    await leadership.lease.close()
    with pytest.raises(CatalogueError, match="132000 bytes"):
        check_model(replace(model, profiles=(replace(model.profiles[0], arguments=("x" * 4000,) * 33),)))


async def test_former_leader_cannot_write(client: EtcdClient) -> None:
    leadership = await win_election(client)
    store = FleetStore(client, leadership)
    await store.load()
    await leadership.lease.close()
    other = await win_election(client, "host-2")
    with pytest.raises(LeadershipLost):
        store.check()
    with pytest.raises(LeadershipLost):
        await store.put_model(MODEL)
    assert store.records.models == {}
    assert await client.get(schema.fleet_model_key("m")) is None
    await other.lease.close()


async def test_corrupt_record_is_reported_and_kept(client: EtcdClient) -> None:
    await client.txn([], [kv.put(schema.fleet_model_key("bad"), b'{"name": 3}')])
    await client.txn([], [kv.put(schema.fleet_model_key("m"), fleet_store.MODEL_CODEC.encode(MODEL))])
    await client.txn([], [kv.put(b"/akv/fleet/later/x", b"of a later version")])
    await client.txn(
        [], [kv.put(schema.fleet_node_exclusions_key("m/0"), b'{"replica_id": "m/1", "nodes": []}')]
    )
    leadership = await win_election(client)
    store = FleetStore(client, leadership)
    await store.load()
    assert list(store.records.models) == ["m"]
    assert len(store.records.problems) == 2
    assert "/akv/fleet/models/bad" in store.records.problems[0]
    assert "replica_id: 'm/1' does not match the key" in store.records.problems[1]
    assert store.records.node_exclusions == {}
    assert store.records.unreadable_models == {"bad"}
    assert (await client.get(schema.fleet_model_key("bad"))) is not None
    await store.put_model(replace(MODEL, name="bad"))
    assert store.records.unreadable_models == set()
    await leadership.lease.close()


@pytest.mark.parametrize("happened", [True, False])
async def test_unknown_write_outcome_is_resolved_by_reading(
    client: EtcdClient, monkeypatch: pytest.MonkeyPatch, happened: bool
) -> None:
    leadership = await win_election(client)
    store = FleetStore(client, leadership)
    await store.load()
    real = fenced_txn
    tries = 0

    async def lossy(
        client: EtcdClient,
        fence: Leadership,
        compare: Sequence[etcd_pb.Compare],
        success: Sequence[etcd_pb.RequestOp],
    ) -> bool:
        nonlocal tries
        tries += 1
        if tries > 1:
            return await real(client, fence, compare, success)
        if happened:
            await real(client, fence, compare, success)
        raise OutcomeUnknown("lost")

    monkeypatch.setattr(writes, "fenced_txn", lossy)
    await store.put_model(MODEL)
    assert tries == (1 if happened else 2)
    pair = await client.get(schema.fleet_model_key("m"))
    assert pair is not None
    assert pair.value == fleet_store.MODEL_CODEC.encode(MODEL)
    await leadership.lease.close()


async def test_delayed_write_cannot_overwrite_newer_value(
    client: EtcdClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    leadership = await win_election(client)
    store = FleetStore(client, leadership)
    await store.load()
    real = fenced_txn
    delayed_calls: list[Any] = []

    async def delayed(*arguments: Any) -> bool:
        if not delayed_calls:
            delayed_calls.append(arguments)
            raise OutcomeUnknown("still on its way")
        return await real(*arguments)

    monkeypatch.setattr(writes, "fenced_txn", delayed)
    await store.put_model(MODEL)
    newer = ModelSpec("m", 9, (PROFILE,), 5)
    await store.put_model(newer)
    assert await real(*delayed_calls[0]) is False
    pair = await client.get(schema.fleet_model_key("m"))
    assert pair is not None
    assert fleet_store.MODEL_CODEC.decode(pair.value, name="m") == newer
    await leadership.lease.close()


async def test_out_of_range_assignments_are_not_loaded(client: EtcdClient) -> None:
    leadership = await win_election(client)
    store = FleetStore(client, leadership)
    await store.put_assignments(
        [
            replace(ASSIGNMENT, placements=(replace(ASSIGNMENT.placements[0], generation=-1),)),
            replace(ASSIGNMENT, replica_id="m/1", profile=replace(PROFILE, port=70_000)),
        ]
    )
    await store.load()
    assert store.records.assignments == {}
    assert len(store.records.problems) == 2
    await leadership.lease.close()
