"""Size limits and model conversion in FleetService messages."""

from __future__ import annotations

from typing import Any, cast

import pytest

from akv.v1 import agent_pb2 as pb
from akv.v1 import fleet_pb2
from controlplane.fleet.catalogue import ModelSpec, Profile
from controlplane.fleet.leader.api.messages import model_message, node_summary, read_model, tail_lines
from controlplane.fleet.leader.inventory.nodes import FleetTimeouts
from controlplane.fleet.leader.term import LeaderTerm


@pytest.mark.parametrize(
    ("lines", "max_chars", "kept"),
    [
        (10, 100, ["one", "two", "three"]),
        (2, 100, ["two", "three"]),
        (10, 8, ["two", "three"]),
        (10, 7, ["three"]),
        (10, 4, []),
    ],
)
def test_tail_lines_respects_both_limits(lines: int, max_chars: int, kept: list[str]) -> None:
    assert tail_lines(("one", "two", "three"), lines, max_chars) == kept


async def test_node_summary_size_is_bounded() -> None:
    long = "x" * 100_000
    term = LeaderTerm(cast("Any", None), FleetTimeouts())
    register = pb.Register(
        node_id="gpu-1",
        incarnation=1,
        agent_version=long,
        engines=pb.EnginesReport(versions={f"{n}{long}": long for n in range(100)}),
        fabrics=pb.FabricsReport(fabrics=[pb.FabricAttachment(fabric=f"{n}{long}") for n in range(100)]),
        problems=[pb.Problem(text=f"{n}{long}") for n in range(100)],
    )
    term.inventory.register(register, 1)
    summary = node_summary(term, term.inventory.nodes["gpu-1"], {})
    assert summary.ByteSize() < 10_000
    assert len(summary.problems) == 16


def test_model_round_trips_through_its_message() -> None:
    profile = Profile(
        "p", "vllm", arguments=("-a", "b"), environment={"K": "v"}, memory_bytes=1 << 40, drain_seconds=0.0
    )
    spec = ModelSpec("m", 2, (profile,))
    decoded = read_model(model_message(spec))
    assert decoded == spec
    assert type(decoded.profiles[0].environment) is dict


def test_unset_profile_fields_get_defaults() -> None:
    assert read_model(fleet_pb2.Model(profiles=[fleet_pb2.Profile()])).profiles == (Profile("", ""),)
