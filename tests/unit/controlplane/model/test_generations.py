"""The rules that keep an earlier generation from returning after a prune or a restore."""

from __future__ import annotations

import pytest

from controlplane.model.generations import (
    MAX_KEPT_NAMESPACES,
    DefaultGenerations,
    GenerationTable,
    NamespaceRecord,
    generations_to_keep,
    provisional_table,
)
from tests.support.simulated_cluster import SimulatedCluster

OLD, NEW = "a" * 32, "b" * 32
BACKUP = GenerationTable("", {"again": OLD, "same": OLD})
LATEST = GenerationTable("", {"again": NEW, "same": OLD, "first": NEW})
NAMES = ("again", "same", "first", "never")
ETCD = 7


def reports(*tables: GenerationTable) -> dict[str, dict[str, int]]:
    return {name: {table.of(name): 1 for table in tables} for name in NAMES}


def unchanged(table: GenerationTable) -> set[str]:
    return {name for name in NAMES if table.of(name) == BACKUP.of(name)}


def test_a_running_gateway_uses_only_the_restored_generations_that_it_already_had() -> None:
    assert unchanged(provisional_table(BACKUP, LATEST, ETCD)) == {"same", "never"}


@pytest.mark.parametrize("known", [None, GenerationTable(NEW)], ids=["new gateway", "lost prune"])
def test_other_gateways_use_no_restored_generation(known: GenerationTable | None) -> None:
    assert unchanged(provisional_table(BACKUP, known, ETCD)) == set()


@pytest.mark.parametrize(
    ("gateways", "host", "kept"),
    [
        ([LATEST], BACKUP, {"same", "never"}),
        ([LATEST, None], BACKUP, {"same", "never"}),
        ([LATEST, BACKUP], BACKUP, {"same", "never"}),
        ([BACKUP], LATEST, {"same", "never"}),
        ([None], BACKUP, set()),
        ([], BACKUP, set()),
    ],
)
def test_a_generation_is_kept_only_if_it_is_in_use_and_undisputed(
    gateways: list[GenerationTable | None], host: GenerationTable, kept: set[str]
) -> None:
    reported = reports(*(provisional_table(BACKUP, known, ETCD) for known in gateways))
    assert generations_to_keep(BACKUP, reported, host, ETCD) == {name: BACKUP.of(name) for name in kept}


def test_invented_namespaces_do_not_displace_one_with_more_gateways() -> None:
    reported = {str(number): {"": 1} for number in range(MAX_KEPT_NAMESPACES)} | {"real": {"": 2}}
    kept = generations_to_keep(BACKUP, reported, BACKUP, ETCD)
    assert (len(kept), "real" in kept) == (MAX_KEPT_NAMESPACES, True)


def test_only_a_changed_generation_changes_the_plan() -> None:
    cluster, records = SimulatedCluster.of(1), (NamespaceRecord("a", OLD),)
    cluster.poll()
    assert cluster.poll(namespaces=records).changed
    table = GenerationTable("", {"a": OLD}, cluster.revision)
    assert not cluster.poll(namespaces=records).changed
    assert cluster.plan.generations == table


def test_a_gateway_does_not_vouch_for_the_generations_of_its_saved_plan() -> None:
    running, restarted = SimulatedCluster.of(1), SimulatedCluster.of(1)
    running.poll()
    restarted.view.adopt(running.plan)
    defaults = []
    for cluster in (running, restarted):
        cluster.poll(default_generations=DefaultGenerations(etcd_cluster_id=1), etcd_cluster_id=2)
        assert cluster.plan.generations is not None
        defaults.append(cluster.plan.generations.default)
    assert defaults[0] == "" != defaults[1]


def test_a_second_restore_does_not_undo_a_clear_that_followed_the_first() -> None:
    cluster, restored = SimulatedCluster.of(1), DefaultGenerations(etcd_cluster_id=1)
    cluster.poll()
    cluster.poll(default_generations=restored, etcd_cluster_id=2, namespaces=(NamespaceRecord("a", NEW),))
    cluster.poll(default_generations=restored, etcd_cluster_id=3)
    table = cluster.plan.generations
    assert table is not None
    assert table.of("never") == "" != table.of("a")
