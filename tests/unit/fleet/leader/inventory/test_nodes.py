"""Node liveness, incarnation fencing and a new leader's grace period."""

from __future__ import annotations

import pytest

from akv.v1 import agent_pb2 as pb
from controlplane.fleet.catalogue import NodeRecord
from controlplane.fleet.leader.inventory.nodes import (
    Admission,
    FleetTimeouts,
    Inventory,
    NodeState,
    SequenceFilter,
    node_state,
)
from tests.support.manual_clock import ManualClock

TIMEOUTS = FleetTimeouts(heartbeat=5, suspect=15, lost=120, grace=60)


def inventory(clock: ManualClock) -> Inventory:
    return Inventory(TIMEOUTS, clock=clock, wall=lambda: 1.7e9)


def register(node: str = "gpu-1", incarnation: int = 7) -> pb.Register:
    return pb.Register(node_id=node, incarnation=incarnation)


@pytest.mark.parametrize(
    ("last_seen", "now", "state"),
    [
        (100.0, 114.9, NodeState.READY),
        (100.0, 115.0, NodeState.SUSPECT),
        (100.0, 219.9, NodeState.SUSPECT),
        (100.0, 220.0, NodeState.LOST),
        (None, 119.9, NodeState.EXPECTED),
        (None, 120.0, NodeState.LOST),
    ],
)
def test_silence_expires_in_two_stages(last_seen: float | None, now: float, state: NodeState) -> None:
    assert node_state(last_seen, 0.0, now, TIMEOUTS) is state


def test_node_becomes_suspect_then_lost_then_ready() -> None:
    clock = ManualClock()
    nodes = inventory(clock)
    nodes.register(register(), 1)
    node = nodes.nodes["gpu-1"]
    seen = []
    for silence in (0, 14, 16, 119, 121):
        clock.now = 1000.0 + silence
        nodes.expire()
        seen.append(node.state)
    assert seen == [
        NodeState.READY,
        NodeState.READY,
        NodeState.SUSPECT,
        NodeState.SUSPECT,
        NodeState.LOST,
    ]
    assert node.record.lost
    nodes.touch(node)
    assert node.state is NodeState.READY
    kinds = [event.change.kind for event in node.events]
    assert kinds == ["ready", "registered", "suspect", "lost", "ready"]


def test_a_heartbeat_keeps_a_node_ready() -> None:
    clock = ManualClock()
    nodes = inventory(clock)
    nodes.register(register(), 1)
    for _ in range(20):
        clock.now += 10
        nodes.touch(nodes.nodes["gpu-1"])
        nodes.expire()
        assert nodes.nodes["gpu-1"].state is NodeState.READY


def test_wall_clock_jumps_do_not_affect_liveness() -> None:
    clock, wall = ManualClock(), ManualClock()
    nodes = Inventory(TIMEOUTS, clock=clock, wall=wall)
    nodes.register(register(), 1)
    for jump in (1e9, -2e9):
        wall.now += jump
        nodes.expire()
        assert nodes.nodes["gpu-1"].state is NodeState.READY
    clock.now += 120
    wall.now -= 120
    nodes.expire()
    assert nodes.nodes["gpu-1"].state is NodeState.LOST


def test_new_leader_waits_for_known_nodes_during_grace() -> None:
    clock = ManualClock()
    nodes = inventory(clock)
    nodes.expect([NodeRecord("a", 1), NodeRecord("b", 1), NodeRecord("old", 1, lost=True)])
    assert nodes.awaited() == ["a", "b"]
    nodes.register(register("a"), 1)
    assert nodes.awaited() == ["b"]
    clock.now += 59.9
    assert nodes.awaited() == ["b"]
    clock.now += 0.1
    assert nodes.awaited() == []
    nodes.expire()
    assert [nodes.nodes[name].state for name in ("b",)] == [NodeState.EXPECTED]
    clock.now += 60
    nodes.expire()
    assert [nodes.nodes[name].state for name in ("b",)] == [NodeState.LOST]


def test_wait_ends_when_all_nodes_register() -> None:
    nodes = inventory(ManualClock())
    nodes.expect([NodeRecord("a", 1)])
    nodes.register(register("a"), 1)
    assert nodes.awaited() == []


def test_draining_survives_leader_change() -> None:
    nodes = inventory(ManualClock())
    nodes.expect([NodeRecord("a", 3, draining=True)])
    nodes.register(register("a"), 1)
    assert nodes.nodes["a"].record == NodeRecord("a", 7, draining=True)


def test_an_older_incarnation_is_fenced_even_by_a_new_leader() -> None:
    nodes = inventory(ManualClock())
    nodes.expect([NodeRecord("gpu-1", 8)])
    assert nodes.register(register(incarnation=7), 1) is Admission.STALE
    assert nodes.nodes["gpu-1"].facts is None
    assert nodes.register(register(incarnation=8), 1) is Admission.ADMITTED


def test_an_older_incarnation_may_return_once_the_newer_is_lost() -> None:
    clock = ManualClock()
    nodes = inventory(clock)
    nodes.register(register(incarnation=9), 1)
    assert nodes.register(register(incarnation=2), 1) is Admission.STALE
    clock.now += 121
    nodes.expire()
    assert nodes.register(register(incarnation=2), 1) is Admission.ADMITTED
    assert nodes.nodes["gpu-1"].sequence_filter.incarnation == 2


def test_sequence_filter_drops_duplicate_reordered_and_stale_messages() -> None:
    sequence_filter = SequenceFilter()
    assert sequence_filter.register(5, 1) is Admission.ADMITTED
    assert sequence_filter.message(5, 2) is Admission.ADMITTED
    assert sequence_filter.message(5, 2) is Admission.DUPLICATE
    assert sequence_filter.message(5, 9) is Admission.ADMITTED
    assert sequence_filter.message(5, 8) is Admission.DUPLICATE
    assert sequence_filter.message(4, 99) is Admission.STALE
    assert sequence_filter.register(5, 9) is Admission.DUPLICATE
    assert sequence_filter.register(5, 10) is Admission.ADMITTED
    assert sequence_filter.register(6, 1) is Admission.ADMITTED
    assert sequence_filter.message(5, 100) is Admission.STALE


def test_a_heartbeat_for_a_node_that_never_registered_is_ignored() -> None:
    nodes = inventory(ManualClock())
    nodes.expect([NodeRecord("a", 1)])
    nodes.heartbeat(nodes.nodes["a"], pb.Heartbeat(memory_total_bytes=5))
    assert nodes.nodes["a"].facts is None


def test_events_are_bounded() -> None:
    clock = ManualClock()
    nodes = inventory(clock)
    nodes.register(register(), 1)
    node = nodes.nodes["gpu-1"]
    for size in range(1, 300):
        nodes.heartbeat(node, pb.Heartbeat(memory_total_bytes=size))
    assert len(node.events) == 100
    assert node.events[-1].change.after == "299"
