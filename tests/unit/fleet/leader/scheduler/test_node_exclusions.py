"""Rescheduling of replicas that keep failing on a node."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import replace

from hypothesis import given, settings
from hypothesis import strategies as st

from controlplane.fleet.catalogue import ModelSpec, Profile
from controlplane.fleet.leader.scheduler.lifecycle import Phase
from controlplane.fleet.leader.scheduler.node_exclusions import (
    EXCLUSION_SECONDS,
    MAX_MOVES,
    MOVE_AFTER_FAILURES,
    from_record,
    prune_exclusions,
    to_record,
)
from controlplane.fleet.leader.scheduler.planner import plan
from tests.support.fleet_simulator import FleetSimulator, SimNode


def simulator(*gpus: int) -> FleetSimulator:
    return FleetSimulator(SimNode(f"n{number}", count) for number, count in enumerate(gpus))


def model(replicas: int = 1, **fields: object) -> ModelSpec:
    return ModelSpec("m", replicas, (replace(Profile("p", "vllm", gpus=1), **fields),))  # type: ignore[arg-type]


def run_for(sim: FleetSimulator, seconds: float, step: float = 5.0) -> dict[str, list[tuple[float, str]]]:
    """Run the simulation and return each replica's history of (time, nodes)."""
    histories: dict[str, list[tuple[float, str]]] = defaultdict(list)
    end = sim.now + seconds
    while sim.now < end:
        sim.step()
        for replica, assignment in sim.assignments.items():
            node = ",".join(placement.node_id for placement in assignment.placements)
            if not histories[replica] or histories[replica][-1][1] != node:
                histories[replica].append((sim.now, node))
        sim.now += step
        sim.finish_starts()
    return histories


def phases(sim: FleetSimulator) -> set[Phase]:
    return {status.phase for status in sim.shards.statuses.values()}


def test_repeated_failures_move_the_replica() -> None:
    sim = simulator(1, 4)
    sim.refuse_starts.add("n0")
    sim.models["m"] = model()
    histories = run_for(sim, 120)
    assert [node for _, node in histories["m/0"]] == ["n0", "n1"]
    assert sim.started == [("n0", "m-0-0")] * MOVE_AFTER_FAILURES + [("n1", "m-0-0")]
    assert phases(sim) == {Phase.RUNNING}


def test_few_failures_do_not_move_the_replica() -> None:
    sim = simulator(1, 4)
    sim.models["m"] = model()
    sim.settle()
    for _ in range(MOVE_AFTER_FAILURES - 1):
        sim.crash("n0")
        run_for(sim, 300)
    assert {node for node, _ in sim.started} == {"n0"}
    assert phases(sim) == {Phase.RUNNING}


def test_replica_without_alternative_backs_off_in_place() -> None:
    sim = simulator(1)
    sim.refuse_starts.add("n0")
    sim.models["m"] = model()
    run_for(sim, 3600)
    assert {a.placements[0].node_id for a in sim.assignments.values()} == {"n0"}
    assert len(sim.started) < 24
    sim.nodes["n1"] = SimNode("n1", 1)
    run_for(sim, 400)
    assert phases(sim) == {Phase.RUNNING}


def test_replica_failing_everywhere_stops_moving() -> None:
    sim = simulator(*[1] * 12)
    sim.refuse_starts.update(sim.nodes)
    sim.models["m"] = model()
    histories = run_for(sim, EXCLUSION_SECONDS - 60)
    assert len(histories["m/0"]) == MAX_MOVES + 1
    assert len({node for _, node in histories["m/0"]}) == MAX_MOVES + 1
    sim.refuse_starts.clear()
    run_for(sim, 400)
    assert phases(sim) == {Phase.RUNNING}


def test_leader_changes_keep_failures_and_exclusions() -> None:
    sim = simulator(*[1] * 12)
    sim.refuse_starts.update(sim.nodes)
    sim.models["m"] = model()
    visited: list[str] = []
    while sim.now < 1000.0 + EXCLUSION_SECONDS - 60:
        visited += [node for _, node in run_for(sim, 100)["m/0"]]
        sim.new_leader()
    assert len([node for node, before in zip(visited, ["", *visited], strict=False) if node != before]) == (
        MAX_MOVES + 1
    )
    assert len(set(visited)) == MAX_MOVES + 1
    assert len(sim.started) < 48


def test_stored_exclusions_tolerate_clock_skew() -> None:
    before = {"a/0": {"n0": 500.0}, "b/0": {"n1": 900.0}}
    after = {"a/0": {"n0": 500.0, "n2": 4000.0}, "c/0": {"n3": 700.0}}
    record = to_record(before, after, 1_000_000.0)
    assert record == {
        "a/0": {"n0": 1_000_500.0, "n2": 1_004_000.0},
        "b/0": {},
        "c/0": {"n3": 1_000_700.0},
    }
    assert to_record(after, after, 1_000_000.0) == {}
    # A host with another monotonic origin and the same wall time.
    assert from_record({"a/0": record["a/0"]}, 50.0, 1_000_350.0) == {"a/0": {"n0": 150.0, "n2": 3650.0}}
    # A wall clock that is years behind does not extend the exclusion.
    assert from_record({"a/0": record["a/0"]}, 50.0, 0.0) == {
        "a/0": {"n0": 50.0 + EXCLUSION_SECONDS, "n2": 50.0 + EXCLUSION_SECONDS}
    }


def test_only_failing_node_of_a_replica_is_replaced() -> None:
    sim = simulator(1, 1, 1)
    sim.refuse_starts.add("n1")
    sim.models["m"] = model(nodes=2, port=9000)
    run_for(sim, 200)
    [assignment] = sim.assignments.values()
    assert [placement.node_id for placement in assignment.placements] == ["n0", "n2"]
    assert phases(sim) == {Phase.RUNNING}


def test_excluded_node_is_the_last_resort() -> None:
    sim = simulator(1, 1)
    sim.refuse_starts.add("n0")
    sim.models["m"] = model()
    while not sim.node_exclusions:
        sim.step()
        sim.now += 5.0
    sim.nodes["n1"].sick.add(0)
    run_for(sim, 30)
    assert [a.placements[0].node_id for a in sim.assignments.values()] == ["n0"]


def test_profile_change_clears_exclusions() -> None:
    sim = simulator(1, 1)
    sim.refuse_starts.update(sim.nodes)
    sim.models["m"] = model()
    run_for(sim, 120)
    assert "n0" in sim.node_exclusions["m/0"]
    sim.models["m"] = model(arguments=("--better",))
    sim.step()
    sim.step()
    assert sim.node_exclusions == {}


def test_expired_and_obsolete_exclusions_are_pruned() -> None:
    node_exclusions = {"a/0": {"n0": 10.0, "n1": 20.0}, "b/0": {"n0": 99.0}, "c/0": {"n0": 5.0}}
    assert prune_exclusions(node_exclusions, ["a/0", "c/0"], 10.0) == {"a/0": {"n1": 20.0}}


def test_stable_run_clears_exclusions() -> None:
    sim = simulator(1, 1)
    sim.refuse_starts.add("n0")
    sim.models["m"] = model()
    run_for(sim, 120)
    assert "m/0" in sim.node_exclusions
    run_for(sim, 620)
    assert sim.node_exclusions == {}


@settings(max_examples=25)
@given(
    gpus=st.lists(st.integers(0, 2), min_size=1, max_size=5),
    bad=st.sets(st.integers(0, 4)),
    slow=st.sets(st.integers(0, 4)),
    replicas=st.integers(1, 4),
)
def test_moves_are_bounded_and_good_nodes_are_found(
    gpus: list[int], bad: set[int], slow: set[int], replicas: int
) -> None:
    sim = simulator(*gpus)
    sim.refuse_starts.update(f"n{number}" for number in bad)
    sim.stalled_starts.update(f"n{number}" for number in slow)
    sim.models["m"] = model(replicas, start_seconds=60)
    histories = run_for(sim, 2 * EXCLUSION_SECONDS, step=20.0)
    for history in histories.values():
        moves = [when for when, _ in history][1:]
        for first in moves:
            assert sum(first <= when < first + EXCLUSION_SECONDS for when in moves) <= MAX_MOVES
    good = sum(count for number, count in enumerate(gpus) if number not in bad | slow)
    if good >= replicas:
        assert phases(sim) == {Phase.RUNNING}
        start_count = len(sim.started)
        run_for(sim, 1000)
        assert len(sim.started) == start_count
        assert plan(sim.snapshot()).empty
