"""GatewayView with invalid, conflicting and foreign records."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from akv.etcd import etcd_pb2
from controlplane.etcd import codec, schema
from controlplane.etcd.snapshot import build_snapshot
from controlplane.gateway.dataplane import plan_to_message
from controlplane.model.cards import (
    CardRecord,
    ClusterConfig,
    ClusterSnapshot,
    RegistryEntry,
    UnreadableRecord,
)
from controlplane.model.nvme import CardPath
from controlplane.model.view import Decision, GatewayView
from dataplane.plans import check_plan
from tests.support.simulated_cluster import LIMITS, OTHER, UUID, SimulatedCluster, texts


def test_unreadable_registry_entry_is_kept() -> None:
    cluster = SimulatedCluster.of(3)
    cluster.poll()
    before = cluster.plan
    hidden = UnreadableRecord("registry", name="L0P2")
    registry = cluster.snapshot().registry[:2]
    decisions = [
        cluster.poll(registry=registry, unreadable=(hidden,), problems=("bad record",)) for _ in range(5)
    ]
    assert cluster.plan == before
    assert texts(decisions) == ["Cluster problem"]


def test_unreadable_card_is_not_absent() -> None:
    cluster = SimulatedCluster.of(2)
    cluster.poll()
    cluster.cards[1].listed = False
    unreadable = (UnreadableRecord("card", cluster.cards[1].host, "xdp0"),)
    for _ in range(5):
        cluster.poll(unreadable=unreadable)
    assert len(cluster.plan.routable) == 2
    for _ in range(3):
        cluster.poll(unreadable=(UnreadableRecord("card", "elsewhere", "xdp0"),))
    assert len(cluster.plan.routable) == 1


def test_unreadable_host_keeps_its_state() -> None:
    cluster = SimulatedCluster.of(1)
    cluster.cards[0].enabled = False
    cluster.poll()
    hidden = {"hosts": (), "unreadable": (UnreadableRecord("node", cluster.cards[0].host),)}
    cluster.poll(**hidden)
    assert not cluster.plan.routable


def test_duplicate_serial_keeps_the_oldest_record() -> None:
    cluster = SimulatedCluster.of(1)
    cluster.poll()
    duplicate = replace(
        cluster.cards[0].record(),
        host="a-host",
        create_revision=9,
        paths=(CardPath("tcp", "127.0.0.8", "4420"),),
    )
    before = cluster.plan
    decision = cluster.poll(cards=(duplicate, cluster.cards[0].record()))
    assert texts([decision]) == ["Cluster problem"]
    assert cluster.plan == before
    assert texts([cluster.poll()]) == ["Cluster problem solved"]


def test_gateways_with_different_histories_choose_the_same_duplicate() -> None:
    older = SimulatedCluster.of(1).cards[0].record()
    newer = replace(older, host="a-host", create_revision=9, paths=(CardPath("tcp", "127.0.0.8", "4420"),))
    for seen_before in ((), (older,), (newer,)):
        cluster = SimulatedCluster.of(1)
        cluster.poll(cards=seen_before)
        cluster.poll(cards=(newer, older))
        assert cluster.plan.cards[0].paths == older.paths


def test_nqn_mismatch_is_not_connected() -> None:
    cluster = SimulatedCluster.of(1)
    cluster.poll()
    before = cluster.plan
    foreign = replace(cluster.cards[0].record(), host="a-host", nqn="nqn.2024-01.test:thief")
    assert texts([cluster.poll(cards=(foreign, cluster.cards[0].record()))]) == ["Cluster problem"]
    assert cluster.plan == before
    for _ in range(3):
        cluster.poll(cards=(foreign,))
    assert cluster.planned(cluster.cards[0]).reason == "absent"


def _changed_identity(cluster: SimulatedCluster, kind: str) -> Decision:
    if kind == "empty":
        return cluster.poll(config=None)
    if kind == "other":
        return cluster.poll(config=ClusterConfig("wiped", 0.0, OTHER), registry=(), cards=())
    return cluster.poll(revision=cluster.revision - 5, cards=())


@pytest.mark.parametrize("kind", ["empty", "other", "behind"])
def test_foreign_snapshot_is_stale(kind: str) -> None:
    cluster = SimulatedCluster.of(3)
    cluster.poll()
    before = cluster.plan
    decisions = [_changed_identity(cluster, kind) for _ in range(5)]
    assert texts(decisions) == ["Cluster stale"]
    assert all(decision.stale for decision in decisions)
    assert decisions[0].events[0].fields["fingerprint"] == before.fingerprint
    assert cluster.plan == before
    again = cluster.poll()
    assert texts([again]) == ["Cluster answered again"]
    assert cluster.plan == before


def through_store(snapshot: ClusterSnapshot) -> ClusterSnapshot:
    """Encode the registry and cards, then validate them as a read from etcd does."""
    values = {schema.registry_key(entry.serial): codec.REGISTRY.encode(entry) for entry in snapshot.registry}
    values |= {schema.card_key(card.host, card.device): codec.CARD.encode(card) for card in snapshot.cards}
    pairs = [etcd_pb2.KeyValue(key=key, value=value) for key, value in values.items()]
    return replace(build_snapshot(snapshot.revision, pairs), config=snapshot.config)


fuzzed_serials = st.text(st.sampled_from("Ab1 /é\n"), min_size=1, max_size=22)
fuzzed_entries = st.builds(
    RegistryEntry,
    fuzzed_serials,
    st.sampled_from(["nqn.t:a", "nqn.", "nqn.a b", "iqn.a", "nqn." + "x" * 300]),
    st.sampled_from(["", "x", UUID, UUID.upper()]),
    st.integers(1, 20),
)
fuzzed_paths = st.builds(
    CardPath,
    st.sampled_from(["tcp", "rdma"]),
    st.just("127.0.0.1"),
    st.sampled_from(["0", "1", "4420", "65536", "07"]),
)


@st.composite
def fuzzed_snapshots(draw: st.DrawFn) -> ClusterSnapshot:
    """Generate records with correct types and possibly invalid values."""
    registry = draw(st.lists(fuzzed_entries, max_size=12, unique_by=lambda entry: entry.serial))
    cards = [
        CardRecord(
            "host",
            f"xdp{number}",
            entry.serial,
            entry.nqn,
            draw(st.sampled_from(["", "x", UUID])),
            tuple(draw(st.lists(fuzzed_paths, max_size=20))),
        )
        for number, entry in enumerate(registry)
    ]
    return ClusterSnapshot(1, ClusterConfig("test", 0.0, UUID), tuple(registry), (), tuple(cards))


@given(fuzzed_snapshots())
def test_any_stored_records_give_a_valid_plan(snapshot: ClusterSnapshot) -> None:
    view = GatewayView(LIMITS, 128)
    view.observe(through_store(snapshot), 0.0, True)
    assert view.plan is not None
    check_plan(plan_to_message(view.plan, 1))


def test_invalid_card_does_not_affect_others() -> None:
    cluster = SimulatedCluster.of(3)
    good = cluster.snapshot()
    invalid = replace(good.cards[0], paths=(CardPath("tcp", "127.0.0.1", "0"),))
    decision = cluster.view.observe(
        through_store(cluster.snapshot(cards=(invalid, *good.cards[1:]))), cluster.now, True
    )
    assert "Cluster problem" in texts([decision])
    assert len(cluster.plan.routable) == 2


def test_corrupted_entry_keeps_its_card() -> None:
    cluster = SimulatedCluster.of(2)
    cluster.poll()
    before = cluster.plan
    good = cluster.snapshot()
    for _ in range(5):
        cluster.now += LIMITS.interval
        corrupted = cluster.snapshot(registry=(replace(good.registry[0], nqn="rubbish"), good.registry[1]))
        cluster.view.observe(through_store(corrupted), cluster.now, True)
    assert cluster.plan == before


@pytest.mark.parametrize("uuid", ["x", UUID.upper(), UUID.replace("-", "")])
def test_invalid_cluster_uuid_is_stale(uuid: str) -> None:
    cluster = SimulatedCluster.of(1)
    assert cluster.poll(config=ClusterConfig("test", 0.0, uuid)).stale
