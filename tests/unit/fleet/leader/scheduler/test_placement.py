"""Placement constraints and model validation."""

from __future__ import annotations

from dataclasses import replace

import pytest

from controlplane.fleet.catalogue import Assignment, CatalogueError, ModelSpec, Profile, check_model
from controlplane.fleet.leader.scheduler.placement import CapacityTracker, GpuView, NodeView
from tests.support.fleet_simulator import model, profile

GIB = 1 << 30


def view(name: str = "n", gpus: int = 2, **fields: object) -> NodeView:
    gpu_views = tuple(GpuView(f"{name}-{n}", "NVIDIA H100", 80 * GIB) for n in range(gpus))
    base = NodeView(name, gpus=gpu_views, memory_bytes=64 * GIB, engines={"vllm": "0.11"})
    return replace(base, **fields)  # type: ignore[arg-type]


def placed(spec: ModelSpec, *nodes: NodeView, before: tuple[Assignment, ...] = ()) -> Assignment | str:
    return CapacityTracker(nodes, before).find_assignment(spec, f"{spec.name}/0")


def nodes_of(result: Assignment | str) -> list[str]:
    assert isinstance(result, Assignment), result
    return [placement.node_id for placement in result.placements]


@pytest.mark.parametrize(
    ("desired", "node", "reason"),
    [
        (profile(gpus=3), view(), "1 with too few free GPUs that fit"),
        (profile(gpu_model="B200"), view(), "1 with too few free GPUs that fit"),
        (profile(gpu_memory_bytes=100 * GIB), view(), "1 with too few free GPUs that fit"),
        (profile(memory_bytes=65 * GIB), view(), "1 with too little free memory"),
        (profile(engine="sglang"), view(), "1 without engine sglang"),
        (profile(engine_version="0.12"), view(), "1 without engine vllm 0.12"),
        (profile(fabric="ib0"), view(), "1 not on fabric ib0"),
        (profile(gateway=True), view(), "1 without gateway_socket"),
        (profile(), view(ready=False), "1 not ready"),
        (profile(), view(draining=True), "1 draining"),
        (profile(gpus=2), view(unclaimed_gpus=frozenset({"n-0"})), "1 with too few free GPUs that fit"),
        (profile(nodes=2, port=1), view(fabrics=frozenset({"ib0"})), "1 that fit where 2 on one fabric"),
    ],
)
def test_rejection_reasons(desired: Profile, node: NodeView, reason: str) -> None:
    result = placed(model(1, desired), node)
    assert isinstance(result, str)
    assert reason in result


def test_a_sick_gpu_is_left_out() -> None:
    gpus = (GpuView("a", usable=False), GpuView("b"))
    result = placed(model(), replace(view(), gpus=gpus))
    assert isinstance(result, Assignment)
    assert result.placements[0].gpu_uuids == ("b",)


def test_a_process_needs_no_engine() -> None:
    assert nodes_of(placed(model(1, profile(engine="process")), view(engines={}))) == ["n"]


def test_first_fitting_profile_is_used() -> None:
    result = placed(model(1, profile("big", gpus=4), profile("small")), view())
    assert isinstance(result, Assignment)
    assert result.profile.name == "small"


def test_a_model_is_spread_over_nodes_and_nodes_in_use_are_filled_first() -> None:
    first = CapacityTracker([view("a"), view("b")], ()).find_assignment(model(name="x"), "x/0")
    assert isinstance(first, Assignment)
    assert nodes_of(first) == ["a"]
    assert nodes_of(placed(model(name="x"), view("a"), view("b"), before=(first,))) == ["b"]
    assert nodes_of(placed(model(name="y"), view("a"), view("b"), before=(first,))) == ["a"]


def test_fixed_port_is_used_once_per_node() -> None:
    spec = model(2, profile(port=8000))
    first = CapacityTracker([view("a")], ()).find_assignment(spec, "m/0")
    assert isinstance(first, Assignment)
    assert "port 8000 taken" in str(CapacityTracker([view("a")], [first]).find_assignment(spec, "m/1"))


def test_a_replica_of_several_nodes_stays_on_one_fabric() -> None:
    nodes = [
        view("a", fabrics=frozenset({"x"})),
        view("b", fabrics=frozenset({"y"})),
        view("c", fabrics=frozenset({"y"})),
    ]
    assert nodes_of(placed(model(1, profile(nodes=2, port=1)), *nodes)) == ["b", "c"]


@pytest.mark.parametrize(
    ("wrong", "reason"),
    [
        ({"name": "A"}, "name is 'A'"),
        ({"replicas": 5000}, "replicas"),
        ({"profiles": ()}, "number of profiles"),
        ({"profiles": (profile(), profile())}, "duplicate profile name"),
        ({"profiles": (profile(gpus=1000),)}, "gpus"),
        ({"profiles": (profile(nodes=2),)}, "port is 0"),
        ({"profiles": (profile(port=70000),)}, "port"),
        ({"profiles": (profile(health_path="health"),)}, "does not begin with '/'"),
        ({"profiles": (profile(environment={"A=B": "c"}),)}, "not the name of a variable"),
        ({"profiles": (profile(arguments=("a\0b",)),)}, "NUL"),
        ({"profiles": (profile(start_seconds=float("nan")),)}, "start_seconds"),
    ],
)
def test_invalid_model_error_names_the_field(wrong: dict[str, object], reason: str) -> None:
    with pytest.raises(CatalogueError, match=reason):
        check_model(replace(model(), **wrong))  # type: ignore[arg-type]
