"""Size limits of agent messages, and the budget of a node."""

from __future__ import annotations

from typing import Any, cast

import pytest

from akv.v1 import agent_pb2 as pb
from controlplane.base.proto_fields import is_repeated
from controlplane.fleet.leader.agents.limits import Budgets, truncate
from controlplane.fleet.leader.inventory.nodes import FleetTimeouts
from controlplane.fleet.leader.scheduler.shards import MAX_UNCLAIMED, ShardTracker
from controlplane.fleet.leader.term import LeaderTerm
from tests.support.manual_clock import ManualClock


def fill(message: Any, text: str, number: float) -> None:
    """Set every string and float of a message and its parts, with one item in each list and map."""
    for field in message.DESCRIPTOR.fields:
        value = getattr(message, field.name)
        if hasattr(value, "items"):
            value[text] = text if field.message_type.fields[1].type == field.TYPE_STRING else 1
        elif field.message_type is not None:
            fill(value.add() if is_repeated(field) else value, text, number)
        elif is_repeated(field):
            value.append(text)
        elif field.type in {field.TYPE_STRING, field.TYPE_DOUBLE}:
            setattr(message, field.name, text if field.type == field.TYPE_STRING else number)


KINDS = [field.name for field in pb.AgentMessage.DESCRIPTOR.oneofs[0].fields]


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(("letter", "number"), [("x", float("nan")), ("\N{ROCKET}", float("-inf"))])
def test_every_string_and_float_is_bounded(kind: str, letter: str, number: float) -> None:
    """Threat model: an agent cannot block scheduling or listings with huge values."""
    message = pb.AgentMessage()
    fill(getattr(message, kind), letter * 100_000, number)
    assert truncate(message)
    assert message.ByteSize() < 70_000
    assert f": {number}\n" not in str(message)
    assert not truncate(message)


@pytest.mark.parametrize("kind", KINDS)
def test_ordinary_values_are_kept(kind: str) -> None:
    message = pb.AgentMessage()
    fill(getattr(message, kind), "0123456789abcdef", 400.5)
    before = str(message)
    assert truncate(message) == []
    assert str(message) == before


def test_lists_and_maps_are_bounded() -> None:
    heartbeat = pb.Heartbeat(
        ib_ports=pb.IbPortsReport(ports=[pb.IbPort()] * 10_000),
        engines=pb.EnginesReport(versions={str(n): "1" for n in range(10_000)}),
    )
    assert truncate(heartbeat) == ["ports", "versions"]
    assert (len(heartbeat.ib_ports.ports), len(heartbeat.engines.versions)) == (512, 64)


def test_names_lose_control_characters_and_logs_keep_them() -> None:
    logs = pb.LogsResponse(lines=["\x1b[1mbold"], sources=["a\nb"])
    truncate(logs)
    assert (list(logs.lines), list(logs.sources)) == (["\x1b[1mbold"], ["?"])


def test_budget_refills_up_to_its_burst() -> None:
    clock = ManualClock()
    budgets = Budgets(rate=10, burst=20, clock=clock)
    clock.now += 1000
    budgets.charge("a", 50)
    assert (budgets.delay("a"), budgets.delay("b")) == (3, 0)
    clock.now += 3
    assert budgets.delay("a") == 0


async def test_new_incarnations_exhaust_the_budget() -> None:
    """Each one is written to etcd."""
    term = LeaderTerm(cast("Any", None), FleetTimeouts())
    term.budgets.clock = ManualClock()
    for number in range(1, 20):
        term.register(pb.Register(node_id="reconnects", incarnation=1), number)
        term.register(pb.Register(node_id="restarts", incarnation=number), 1)
    assert term.budgets.delay("reconnects") == 0
    assert term.budgets.delay("restarts") > 0


def test_unclaimed_shards_are_bounded_per_node() -> None:
    shards = ShardTracker(ManualClock())
    for number in range(MAX_UNCLAIMED + 10):
        shards.on_event("liar", pb.ShardEvent(shard_id=str(number), state=pb.SHARD_STATE_RUNNING))
    assert len(shards.unclaimed_shards("liar")) == MAX_UNCLAIMED
    assert shards.on_event("honest", pb.ShardEvent(shard_id="a", state=pb.SHARD_STATE_RUNNING))
