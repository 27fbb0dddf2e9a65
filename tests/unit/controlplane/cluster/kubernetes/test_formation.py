"""The rules by which pods found and join a cluster, checked in every reachable state of a model."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace

import pytest

from controlplane.cluster.decision.formation import ClusterRecord, Found, Host, Join, Save, Wait, next_step

PODS = ("s-0", "s-1", "s-2")
ALL = frozenset(PODS)
RECORD = ClusterRecord(ALL, "ca", "ca key", "card key")


@dataclass(frozen=True)
class Pod:
    """`data` is the CA of the cluster on the volume. `entering` is one that the process is about to save."""

    data: str = ""
    entering: str = ""


@dataclass(frozen=True)
class World:
    record: ClusterRecord | None = None
    pods: tuple[Pod, ...] = (Pod(),) * len(PODS)

    def with_pod(self, index: int, pod: Pod) -> World:
        return replace(self, pods=(*self.pods[:index], pod, *self.pods[index + 1 :]))

    @property
    def clusters(self) -> set[str]:
        return {ca for pod in self.pods for ca in (pod.data, pod.entering) if ca}


def step(world: World, index: int, *, reaches_peers: bool) -> World:
    """Let one pod act. A compare-and-swap that fails changes nothing, so reading and saving are one step."""
    name, pod, record = PODS[index], world.pods[index], world.record
    if pod.entering:
        return world.with_pod(index, Pod(data=pod.entering))
    own = ClusterRecord(frozenset({name}), pod.data) if pod.data else None
    running = [PODS[i] for i, other in enumerate(world.pods) if record and other.data == record.ca_pem != ""]
    via = running[0] if running and reaches_peers else None
    match next_step(record, Host(name, ALL, own, via)):
        case Save(new, _):
            return replace(world, record=new)
        case Found():
            ca = min({"a", "b", "c"} - world.clusters - {record.ca_pem if record else ""})
            return replace(
                world.with_pod(index, Pod(entering=ca)), record=ClusterRecord(frozenset({name}), ca)
            )
        case Join(peer):
            return world.with_pod(index, Pod(entering=world.pods[PODS.index(peer)].data))
        case _:
            return world


def successors(world: World) -> Iterator[World]:
    yield replace(world, record=None)  # the Secret is deleted
    for index, pod in enumerate(world.pods):
        yield world.with_pod(index, Pod(data=pod.data))  # a crash, or a lost response
        yield world.with_pod(index, Pod())  # a lost volume
        yield step(world, index, reaches_peers=True)
        yield step(world, index, reaches_peers=False)


@pytest.fixture(scope="module")
def reachable() -> set[World]:
    seen, pending = {World()}, [World()]
    while pending:
        new = set(successors(pending.pop())) - seen
        assert all(len(world.clusters) <= 1 for world in new), new
        seen |= new
        pending += new
    return seen


def test_no_crash_or_loss_creates_a_second_cluster(reachable: set[World]) -> None:
    assert max(len(world.clusters) for world in reachable) == 1


def test_every_state_ends_in_one_cluster_of_all_pods(reachable: set[World]) -> None:
    for start in reachable:
        world = start
        for index in [*range(len(PODS))] * 8:
            world = step(world, index, reaches_peers=True)
        assert world.record is not None
        assert world.record.holders == ALL
        assert {pod.data for pod in world.pods} == {world.record.ca_pem}
        assert start.clusters <= world.clusters


def test_a_removed_host_neither_joins_nor_founds() -> None:
    host = Host("s-2", via="s-0", removed=True)
    leaving = next_step(RECORD, host)
    assert isinstance(leaving, Save)
    assert leaving.record.holders == {"s-0", "s-1"}
    assert isinstance(next_step(leaving.record, host), Wait)
    assert isinstance(next_step(replace(RECORD, holders=frozenset()), host), Wait)


def test_the_volumes_of_pods_that_were_scaled_away_prevent_a_new_cluster() -> None:
    record = replace(RECORD, holders=frozenset({"s-1", "s-2"}))
    assert isinstance(next_step(record, Host("s-0", frozenset({"s-0"}))), Wait)


def test_a_first_installation_follows_a_lower_number_of_replicas() -> None:
    assert next_step(ClusterRecord(frozenset({"s-2"})), Host("s-0", frozenset({"s-0", "s-1"}))) == Found()


def test_a_volume_of_another_cluster_leaves_the_record_alone() -> None:
    assert isinstance(next_step(RECORD, Host("s-0", own=replace(RECORD, ca_pem="other"))), Wait)
