"""Planner scenarios, and invariants under random failures."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from hypothesis import given, settings
from hypothesis import strategies as st

from controlplane.fleet.leader.scheduler.lifecycle import Phase
from controlplane.fleet.leader.scheduler.planner import plan
from tests.support.fleet_simulator import FleetSimulator, SimNode, model, profile


def simulator(*gpus: int) -> FleetSimulator:
    return FleetSimulator(SimNode(f"n{number}", count) for number, count in enumerate(gpus))


def phases(sim: FleetSimulator) -> list[Phase]:
    return [sim.shards.statuses[p.shard_id].phase for a in sim.assignments.values() for p in a.placements]


def test_replicas_are_placed_and_started_once() -> None:
    sim = simulator(2, 2)
    sim.models["m"] = model(3)
    sim.settle()
    assert phases(sim) == [Phase.RUNNING] * 3
    assert len(sim.started) == 3
    for _ in range(5):
        sim.now += 3600
        assert plan(sim.snapshot()).empty


def test_unplaced_replica_is_placed_when_a_node_joins() -> None:
    sim = simulator(1)
    sim.models["m"] = model(2)
    sim.settle()
    assert list(sim.unplaceable) == ["m/1"]
    sim.nodes["new"] = SimNode("new", 1)
    sim.settle()
    assert not sim.unplaceable
    assert {placement.node_id for a in sim.assignments.values() for placement in a.placements} == {
        "n0",
        "new",
    }


def test_a_slow_start_is_stopped_and_tried_again() -> None:
    sim = simulator(1)
    sim.models["m"] = model(1, profile(start_seconds=60))
    sim.stalled_starts.add("n0")
    for _ in range(30):
        sim.step()
        sim.now += 5.0
    assert len(sim.started) >= 2
    assert sim.shards.statuses["m-0-0"].failures >= 1
    sim.stalled_starts.clear()
    sim.settle()
    assert phases(sim) == [Phase.RUNNING]


def test_crash_is_restarted_in_place_after_backoff() -> None:
    sim = simulator(1, 1)
    sim.models["m"] = model()
    sim.settle()
    sim.crash("n0")
    assert plan(sim.snapshot()).empty
    sim.settle()
    assert sim.started == [("n0", "m-0-0")] * 2


def test_a_suspect_node_keeps_its_shards_and_gets_no_new_ones() -> None:
    sim = simulator(2)
    sim.models["m"] = model()
    sim.settle()
    sim.silence("n0", lost=False)
    sim.models["m"] = model(2)
    sim.settle()
    assert list(sim.unplaceable) == ["m/1"]
    assert "not ready" in plan(sim.snapshot()).unplaced["m/1"]


def test_lost_node_replicas_are_rescheduled() -> None:
    sim = simulator(1, 1)
    sim.models["m"] = model()
    sim.settle()
    sim.silence("n0", lost=True)
    sim.settle()
    assert sim.started == [("n0", "m-0-0"), ("n1", "m-0-0")]
    sim.restore("n0")
    sim.settle()
    assert sim.nodes["n0"].processes == {}
    assert len(sim.started) == 2


def test_draining_node_is_emptied() -> None:
    sim = simulator(2, 2)
    sim.models["m"] = model(2)
    sim.settle()
    sim.nodes["n0"].draining = True
    sim.settle()
    assert {placement.node_id for a in sim.assignments.values() for placement in a.placements} == {"n1"}
    assert sim.nodes["n0"].processes == {}


def test_rolling_update_replaces_one_replica_at_a_time() -> None:
    sim = simulator(3)
    sim.models["m"] = model(3)
    sim.settle()
    sim.models["m"] = model(3, profile(arguments=("--new",)))
    fewest = 3
    for _ in range(60):
        sim.step()
        running = sum(phase is Phase.RUNNING for phase in phases(sim))
        fewest = min(fewest, running)
        sim.now += 5.0
        sim.finish_starts()
    sim.settle()
    assert fewest == 2
    assert all(a.profile.arguments == ("--new",) for a in sim.assignments.values())


def test_bad_profile_halts_rolling_update() -> None:
    sim = simulator(3)
    sim.models["m"] = model(3)
    sim.settle()
    sim.models["m"] = model(3, profile(arguments=("--bad",)))
    sim.refuse_starts.add("n0")
    for _ in range(100):
        sim.step()
        sim.now += 5.0
        sim.finish_starts()
    assert sum(phase is Phase.RUNNING for phase in phases(sim)) == 2


def test_shards_of_a_replica_restart_together() -> None:
    sim = simulator(1, 1)
    sim.models["m"] = model(1, profile(nodes=2, port=9000))
    sim.settle()
    assert len(sim.started) == 2
    sim.crash("n1")
    sim.settle()
    assert phases(sim) == [Phase.RUNNING] * 2
    assert len(sim.started) == 4
    generations = {p.generation for a in sim.assignments.values() for p in a.placements}
    assert len(generations) == 1


def test_unreadable_model_keeps_its_replicas() -> None:
    sim = simulator(2)
    sim.models["m"] = model(2)
    sim.settle()
    del sim.models["m"]
    assert [a.replica_id for a in plan(sim.snapshot()).evict] == ["m/0", "m/1"]
    unreadable = replace(sim.snapshot(), unreadable=frozenset({"m"}))
    assert plan(unreadable).empty
    forgotten = plan(replace(unreadable, nodes={}))
    assert [a.replica_id for a in forgotten.remove] == ["m/0", "m/1"]


def test_new_leader_restarts_nothing() -> None:
    sim = simulator(2, 2)
    sim.models["m"] = model(4)
    sim.settle()
    sim.new_leader()
    sim.settle()
    assert len(sim.started) == 4


def test_new_leader_repeats_undelivered_start() -> None:
    sim = simulator(1)
    sim.models["m"] = model()
    sim.step()
    assert sim.assignments["m/0"].placements[0].generation == 0
    sim.step()
    sim.nodes["n0"].processes.clear()
    sim.new_leader()
    sim.settle()
    assert phases(sim) == [Phase.RUNNING]


def test_unplaced_replica_does_not_block_rolling_update() -> None:
    sim = simulator(2, 2, 4)
    sim.models["x"] = model(2, profile(gpus=1, start_seconds=60), name="x")
    sim.settle()
    sim.models["x"] = model(3, profile(gpus=3, start_seconds=60), name="x")
    sim.settle()
    assert [a.profile.gpus for a in sim.assignments.values()] == [3]
    assert len(sim.unplaceable) == 2
    sim.now += 1000
    assert sim.step().empty


NODE = st.sampled_from(["n0", "n1", "n2"])
MODEL = st.sampled_from("xyz")
STEPS = st.lists(
    st.one_of(
        st.tuples(st.just("model"), MODEL, st.integers(0, 4), st.integers(1, 3)),
        st.tuples(st.just("wide"), MODEL, st.integers(0, 2), st.integers(1, 2)),
        st.tuples(st.just("delete"), MODEL),
        st.tuples(
            st.sampled_from(["suspect", "lost", "back", "crash", "drain", "refuse", "slow", "sick"]), NODE
        ),
        st.tuples(st.sampled_from(["crash", "suspect", "back"]), NODE),
        st.tuples(st.just("leader")),
        st.tuples(st.just("time"), st.integers(1, 400)),
    ),
    min_size=10,
    max_size=40,
)


def toggle(names: set[str], name: str) -> None:
    names.symmetric_difference_update({name})


def drain(sim: FleetSimulator, name: str) -> None:
    sim.nodes[name].draining ^= True


NODE_EVENTS: dict[str, Callable[[FleetSimulator, str], None]] = {
    "suspect": lambda sim, name: sim.silence(name, lost=False),
    "lost": lambda sim, name: sim.silence(name, lost=True),
    "back": FleetSimulator.restore,
    "crash": FleetSimulator.crash,
    "drain": drain,
    "refuse": lambda sim, name: toggle(sim.refuse_starts, name),
    "slow": lambda sim, name: toggle(sim.stalled_starts, name),
    "sick": lambda sim, name: sim.nodes[name].sick.symmetric_difference_update({0}),
}


def apply(sim: FleetSimulator, step: tuple[Any, ...]) -> None:
    match step:
        case "model", name, replicas, gpus:
            sim.models[name] = model(replicas, profile(gpus=gpus, start_seconds=60), name=name)
        case "wide", name, replicas, gpus:
            wide = profile("wide", gpus=gpus, nodes=2, port=9000)
            sim.models[name] = model(replicas, wide, profile(), name=name)
        case "delete", name:
            sim.models.pop(name, None)
        case ("leader",):
            sim.new_leader()
        case "time", seconds:
            sim.now += seconds
        case kind, name:
            NODE_EVENTS[kind](sim, name)


def test_restart_waits_for_suspect_node() -> None:
    sim = simulator(1)
    sim.models["m"] = model()
    sim.settle()
    sim.crash("n0")
    sim.silence("n0", lost=False)
    sim.now += 60
    sim.step()
    assert len(sim.started) == 1
    sim.restore("n0")
    sim.settle()
    assert len(sim.started) == 2


def test_abort_waits_for_suspect_node() -> None:
    sim = simulator(1)
    sim.models["m"] = model(1, profile(start_seconds=60))
    sim.stalled_starts.add("n0")
    sim.step()
    sim.step()
    sim.silence("n0", lost=False)
    sim.now += 60
    for _ in range(3):
        assert not sim.step().stop
        sim.now += 60
    assert sim.nodes["n0"].processes
    sim.restore("n0")
    sim.stalled_starts.clear()
    sim.settle()
    assert phases(sim) == [Phase.RUNNING]
    assert len(sim.started) == 2


@settings(max_examples=150)
@given(STEPS)
def test_random_failures_keep_invariants_and_converge(steps: list[tuple[Any, ...]]) -> None:
    """The simulator asserts after each step that no GPU is shared and nothing starts on a suspect node."""
    sim = simulator(2, 2, 4)
    for step in steps:
        apply(sim, step)
        sim.step()
        sim.step()
        sim.now += 5.0
        sim.finish_starts()
    for name, node in sim.nodes.items():
        node.draining, node.sick = False, set()
        sim.restore(name)
    sim.refuse_starts.clear()
    sim.stalled_starts.clear()
    sim.settle(600)
    assert set(phases(sim)) <= {Phase.RUNNING}
    desired = {replica for spec in sim.models.values() for replica in spec.replica_ids()}
    assert set(sim.assignments) | sim.unplaceable == desired
    assert not set(sim.assignments) & sim.unplaceable
    assert {shard for node in sim.nodes.values() for shard in node.processes} == set(sim.shards.statuses)
    start_count = len(sim.started)
    for _ in range(3):
        sim.now += 1000
        assert sim.step().empty
    assert len(sim.started) == start_count


def test_an_overdue_eviction_does_not_hand_its_gpu_to_a_waiting_replica() -> None:
    """That replica would wait for the stuck engine, even after another node has joined."""
    sim = simulator(1)
    sim.models["m"] = model(2)
    sim.settle()
    sim.assignments["m/0"] = replace(sim.assignments["m/0"], eviction_reason="its profile has changed")
    actions = plan(replace(sim.snapshot(), evicted_at={"m/0": sim.now - 1e6}))
    assert [assignment.replica_id for assignment in actions.remove] == ["m/0"]
    assert not actions.assign


def test_a_replica_avoids_the_node_where_its_old_shard_has_not_stopped() -> None:
    sim = simulator(2, 2)
    sim.models["m"] = model()
    (first,) = plan(sim.snapshot()).assign
    sim.shards.disown(first.placements[0])
    (second,) = plan(sim.snapshot()).assign
    assert second.placements[0].node_id != first.placements[0].node_id
