"""Heartbeats contain only the inventory fields that changed."""

from __future__ import annotations

import pytest

from akv.v1 import agent_pb2 as pb
from controlplane.fleet.agent.heartbeat import build_heartbeat, must_register, reported_after

LOAD = pb.NodeLoad(cpu_count=4)


def node(**fields: object) -> pb.Register:
    register = pb.Register(node_id="n", **fields)  # type: ignore[arg-type]
    for index in range(2):
        register.gpus.add(index=index, uuid=f"GPU-{index}", memory_total_bytes=80 << 30)
    return register


def set_fields(heartbeat: pb.Heartbeat) -> set[str]:
    return {entry.name for entry, _ in heartbeat.ListFields()}


def test_idle_heartbeat_has_only_load() -> None:
    heartbeat = build_heartbeat(node(), node(), LOAD)
    assert set_fields(heartbeat) == {"load"}
    assert not must_register(node(), node())


@pytest.mark.parametrize(
    ("change", "part"),
    [
        (lambda current: current.gpus[1].__setattr__("memory_used_bytes", 5), "gpu_memory"),
        (lambda current: current.gpus[0].problems.append("hot"), "new_problems"),
        (lambda current: current.problems.add(text="disk"), "new_problems"),
        (lambda current: current.storage.file_systems.add(path="/", total_bytes=9), "storage"),
        (lambda current: current.weights.weights.add(path="/w/a"), "weights"),
        (lambda current: current.engines.versions.update({"vllm": "1"}), "engines"),
        (lambda current: current.provision.engines.add(engine="vllm"), "provision"),
        (lambda current: current.ib_ports.ports.add(hca="m"), "ib_ports"),
        (lambda current: current.fabrics.fabrics.add(fabric="roce"), "fabrics"),
        (lambda current: current.imex.__setattr__("state", "running"), "imex"),
        (lambda current: current.gpus[0].fabric.__setattr__("clique_id", 3), "gpu_fabric"),
        (lambda current: current.__setattr__("memory_total_bytes", 7), "memory_total_bytes"),
    ],
)
def test_heartbeat_has_only_the_changed_field(change: object, part: str) -> None:
    reported, current = node(), node()
    change(current)  # type: ignore[operator]
    heartbeat = build_heartbeat(reported, current, LOAD)
    assert set_fields(heartbeat) == {"load", part}
    assert not must_register(reported, current)
    assert set_fields(build_heartbeat(reported_after(reported, current, heartbeat), current, LOAD)) == {
        "load"
    }


def test_idle_port_counters_are_sent_once_more() -> None:
    """Otherwise the leader would show the last nonzero rate forever."""
    reported = node()
    reported.ib_ports.ports.add(hca="m", port=1, counters={"port_xmit_data": 5})
    assert not build_heartbeat(reported, reported, LOAD).HasField("ib_ports")
    assert build_heartbeat(reported, reported, LOAD, ports_changed=True).ib_ports == reported.ib_ports


def test_removed_weights_are_sent_as_empty_list() -> None:
    reported = node()
    reported.weights.weights.add(path="/w/a")
    heartbeat = build_heartbeat(reported, node(), LOAD)
    assert heartbeat.HasField("weights")
    assert not heartbeat.weights.weights


def test_small_storage_changes_accumulate() -> None:
    reported, current = node(), node()
    for register in (reported, current):
        register.storage.file_systems.add(path="/", total_bytes=1 << 40, free_bytes=1 << 39)
    beats = 0
    for _ in range(64):
        current.storage.file_systems[0].free_bytes -= 64 << 20
        heartbeat = build_heartbeat(reported, current, LOAD)
        beats += heartbeat.HasField("storage")
        reported = reported_after(reported, current, heartbeat)
    assert 2 <= beats <= 16


def test_hardware_change_or_cleared_problem_requires_register() -> None:
    lost = node()
    del lost.gpus[1]
    assert must_register(node(), lost)
    sick = node()
    sick.gpus[0].problems.append("hot")
    assert not must_register(node(), sick)
    assert must_register(sick, node())
