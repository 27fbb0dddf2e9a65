"""Clears, quotas and prunes against a real etcd."""

from __future__ import annotations

from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from akv.v1 import cache_pb2 as pb
from controlplane.base.request_errors import InvalidRequest, ResourceExhausted, Unavailable
from controlplane.cluster.api import namespaces
from controlplane.cluster.api.namespaces import NamespaceAdmin
from controlplane.cluster.status.alarms import namespace_alarms
from controlplane.etcd import cache_records, kv, schema
from controlplane.etcd.client import EtcdClient
from controlplane.etcd.snapshot import read_snapshot
from controlplane.health.namespace_usage import NamespaceUsage
from controlplane.model.generations import MAX_RECORDS_PER_CERTIFICATE, NamespaceRecord, next_generation
from controlplane.model.namespace_names import full_name
from tests.support.etcd import EtcdCluster

NONCE = "f" * 32


@pytest.fixture
async def client(etcd: EtcdCluster) -> AsyncIterator[EtcdClient]:
    client = EtcdClient(etcd.endpoints, call_seconds=30)
    yield client
    await client.close()


@pytest.fixture
def reports() -> pb.ReportSummary:
    return pb.ReportSummary(complete=True, tenants_complete=True)


@pytest.fixture
def admin(client: EtcdClient, reports: pb.ReportSummary) -> NamespaceAdmin:
    host: Any = SimpleNamespace(
        membership=object(),
        request_client=client,
        verified_generations=None,
        snapshot=lambda _: read_snapshot(client),
        record=lambda *_: None,
        summary=AsyncMock(return_value=reports),
        read=AsyncMock(return_value=NamespaceUsage(set())),
    )
    return NamespaceAdmin(host, host, host, host, host)


async def generation(client: EtcdClient, name: str = "a") -> str:
    return (await read_snapshot(client)).generations.of(name)


async def test_no_nonce_prune_or_damaged_record_repeats_a_generation(
    admin: NamespaceAdmin, client: EtcdClient
) -> None:
    """Threat model: a gateway cannot choose a namespace's generation, or prevent gateways with other
    certificates from clearing namespaces.
    """
    seen = [await generation(client)]
    for _ in range(2):
        for step in (
            admin.record_clears("pod", {"a": NONCE}),
            admin.record_clears("pod", {"a": NONCE}),
            admin.clear("a"),
            client.txn([], [kv.put(schema.namespace_key("a"), b"damaged")]),
            admin.prune(),
            client.txn([], [kv.put(schema.GENERATIONS_KEY, b"damaged")]),
        ):
            await step
            seen.append(await generation(client))
    assert seen[1] == next_generation("", NONCE)
    assert len(set(seen)) == len(seen)


@pytest.mark.parametrize("clears", [{}, {"a": str(2**57 - 1)}, {"": NONCE}, {"a" * 129: NONCE}])
async def test_malformed_clears_are_refused(admin: NamespaceAdmin, clears: dict[str, str]) -> None:
    with pytest.raises(InvalidRequest):
        await admin.record_clears("pod", clears)


async def test_a_clear_that_loses_a_race_gets_a_random_generation_and_stops_a_prune(
    admin: NamespaceAdmin, client: EtcdClient
) -> None:
    before = await read_snapshot(client)
    winner = (await admin.clear("a")).namespace.generation
    await cache_records.write_clears(client, [NamespaceRecord("a", NONCE)], before.revision)
    assert not await cache_records.prune_generations(client, before, {"a": ""})
    assert await generation(client) not in {"", winner, NONCE}
    assert await cache_records.prune_generations(client, before, {"untouched": ""})


async def test_tenants_have_quotas_of_their_own(
    admin: NamespaceAdmin, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(namespaces, "MAX_RECORDS_PER_CERTIFICATE", 2)
    monkeypatch.setattr(namespaces, "MAX_ADMIN_TENANT_RECORDS", 1)
    tenants = [full_name("a", tenant) for tenant in "wxyz"]
    assert (await admin.record_clears("pod", dict.fromkeys(tenants, NONCE))).recorded == tenants[:2]
    with pytest.raises(ResourceExhausted, match="tenants"):
        await admin.record_clears("pod", {tenants[2]: NONCE})
    assert (await admin.record_clears("pod", {"a": NONCE, "b": NONCE})).recorded == ["a", "b"]

    await admin.clear(tenants[2])
    with pytest.raises(ResourceExhausted, match="namespace prune"):
        await admin.clear(tenants[3])
    await admin.clear(tenants[2])
    await admin.clear("c")
    await admin.prune()
    await admin.clear(tenants[3])


async def test_a_prune_without_all_tenants_reports_must_be_repeated(
    admin: NamespaceAdmin, client: EtcdClient, reports: pb.ReportSummary, monkeypatch: pytest.MonkeyPatch
) -> None:
    listed, missing = full_name("a", "listed"), full_name("a", "missing")
    reports.namespaces["a"].gateways[""] = reports.tenants[listed].gateways[""] = 1
    reports.tenants_complete = False
    clock = Mock()
    monkeypatch.setattr(namespaces, "time", clock)
    for now in (0, 19, 3600):
        clock.monotonic.return_value = now
        with pytest.raises(Unavailable, match="tenants"):
            await admin.prune()
    assert await generation(client, missing) == ""
    clock.monotonic.return_value += 20
    assert (await admin.prune()).kept_tenants == 1
    assert await generation(client, listed) == "" != await generation(client, missing)
    with pytest.raises(Unavailable, match="tenants"):
        await admin.prune()


async def test_a_full_quota_blocks_only_the_new_namespaces_of_its_certificate(
    admin: NamespaceAdmin, client: EtcdClient
) -> None:
    """Threat model: a gateway cannot choose a namespace's generation, or prevent gateways with other
    certificates from clearing namespaces.
    """
    for start in range(0, MAX_RECORDS_PER_CERTIFICATE, 64):
        await admin.record_clears("greedy", dict.fromkeys(map(str, range(start, start + 64)), NONCE))
    pending = {"one more": NONCE}
    with pytest.raises(ResourceExhausted):
        await admin.record_clears("greedy", pending)
    snapshot = await read_snapshot(client)
    assert [(alarm.name, alarm.subject) for alarm in namespace_alarms(snapshot)] == [
        ("clear-quota", "greedy")
    ]

    known = snapshot.namespaces[0].name
    assert (await admin.record_clears("greedy", pending | {known: NONCE})).recorded == [known]
    assert (await admin.record_clears("other", {"a": NONCE})).recorded == ["a"]
    assert (await admin.prune()).freed == MAX_RECORDS_PER_CERTIFICATE + 1
    assert (await admin.record_clears("greedy", pending)).recorded == list(pending)
