"""An agent with a valid certificate that sends unreasonable messages, next to one that behaves."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Any

import grpc
import pytest

from akv.v1 import agent_pb2 as pb
from akv.v1 import fleet_pb2
from clustercli.output import to_document
from controlplane.fleet.leader.inventory.nodes import FleetTimeouts
from controlplane.fleet.leader.scheduler import lifecycle
from tests.support.etcd import EtcdCluster
from tests.support.fleet import SECONDS, FleetHost, leading
from tests.support.fleet_steps import agent_of, apply, model, shards, wait_closed, wait_shard
from tests.support.manual_clock import ManualClock
from tests.support.waiting import eventually

pytestmark = pytest.mark.usefixtures("quick_planning")

HUGE = "x" * (3 << 20)


async def test_huge_gpu_uuid_does_not_block_scheduling(host: FleetHost) -> None:
    """An assignment with this UUID would exceed etcd's request limit, and fail every scheduling step.

    Threat model: an agent cannot block scheduling or listings with huge values.
    """
    async with agent_of(host, "liar") as liar, agent_of(host, "honest") as honest:
        await liar.connect(gpus=[pb.Gpu(uuid=HUGE)])
        await honest.connect()
        await liar.receive("ack")
        await honest.receive("ack")
        await apply(host, model(replicas=2))
        await honest.receive("start_shard")


async def test_huge_shard_reports_do_not_break_the_listing(
    host: FleetHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lifecycle, "FIRST_RETRY_SECONDS", 300.0)
    async with agent_of(host) as liar:
        liar.hold_starts = True
        await liar.connect()
        await apply(host, model(replicas=4, gpus=0))
        await liar.receive("start_shard", 4)
        *downloading, failing = liar.shards.values()
        unknown_field = b"\xfa\x3f\x80\x80\x80\x01" + bytes(2 << 20)
        for shard in downloading:
            progress = pb.ShardProgress.FromString(unknown_field)
            progress.MergeFrom(
                pb.ShardProgress(shard_id=shard.shard_id, generation=shard.generation, source=HUGE[: 3 << 19])
            )
            await liar.send(shard_progress=progress)
        await liar.send_event(failing, pb.SHARD_STATE_FAILED, error=HUGE)
        await wait_shard(host, failing.shard_id, pb.SHARD_STATE_FAILED, failures=1)
        assert sum(shard.ByteSize() for shard in (await shards(host)).values()) < 10_000


@pytest.mark.parametrize("age", [float("inf"), 1e300])
async def test_absurd_shard_age_leaves_the_listing_valid_json(host: FleetHost, age: float) -> None:
    async with agent_of(host) as liar:
        liar.hold_starts = True
        await liar.connect()
        await apply(host, model())
        await liar.receive("start_shard")
        liar.shards["m-0-0"].MergeFrom(pb.RunningShard(state=pb.SHARD_STATE_RUNNING, age_seconds=age))
        await liar.drop()
        await liar.connect()
        shard = await wait_shard(host, "m-0-0", pb.SHARD_STATE_RUNNING)
        assert shard.since > 0
        json.dumps(to_document(shard), allow_nan=False)


@pytest.mark.parametrize(
    "fields",
    [
        {"address": "x; touch /tmp/owned"},
        {"address": "fe80::1%$(reboot)"},
        {"address": "--enable-lora"},
        {"address": "", "hostname": "`reboot`"},
    ],
)
async def test_address_cannot_carry_text_into_the_command_lines_of_other_nodes(
    host: FleetHost, fields: dict[str, Any]
) -> None:
    """Threat model: an agent cannot put text into other nodes' command lines or an operator's terminal."""
    async with host.agent() as liar:
        await liar.connect(**fields)
        await eventually(lambda: liar.closed.is_set() or bool(liar.received), "the leader responds", SECONDS)
        assert not liar.received
        assert (await wait_closed(liar))[0] is grpc.StatusCode.INVALID_ARGUMENT


async def test_replica_leaves_a_node_that_keeps_stopping_it(host: FleetHost) -> None:
    """Each restart writes to etcd, so a reported stop must back off like any other failure."""
    async with agent_of(host, "liar") as liar, agent_of(host, "honest") as honest:
        await liar.connect()
        await apply(host, model())
        await wait_shard(host, "m-0-0", pb.SHARD_STATE_RUNNING)
        await honest.connect()
        await honest.receive("ack")
        for count in (1, 2, 3):
            await liar.receive("start_shard", count)
            await liar.send_event(liar.shards["m-0-0"], pb.SHARD_STATE_STOPPED)
        await wait_shard(host, "m-0-0", pb.SHARD_STATE_RUNNING, node_id="honest")


@pytest.mark.parametrize("connected", [True, False])
async def test_drain_moves_a_replica_whose_agent_never_confirms_the_stop(
    etcd: EtcdCluster, connected: bool
) -> None:
    """Threat model: an agent cannot prevent a replica from being drained or deleted."""
    clock = ManualClock()
    async with (
        leading(etcd, clock=clock, timeouts=FleetTimeouts(suspect=1e9, lost=1e9)) as host,
        agent_of(host, "liar") as liar,
        agent_of(host, "honest") as honest,
        host.operator() as stub,
    ):
        await liar.connect()
        await apply(host, model())
        await wait_shard(host, "m-0-0", pb.SHARD_STATE_RUNNING)
        await honest.connect()
        liar.on_message = None
        if not connected:
            await liar.drop()
        await stub.DrainNode(fleet_pb2.DrainNodeRequest(node_id="liar"), timeout=SECONDS)

        def moved() -> bool:
            clock.now += 5
            host.term.wake.set()
            return bool(honest.starts)

        await eventually(moved, "the replica starts on the other node", SECONDS)
        node = await stub.GetNode(fleet_pb2.GetNodeRequest(node_id="liar"), timeout=SECONDS)
        assert node.summary.gpus_free == 1
        assert "m-0-0" in node.summary.problems[0]


async def test_agent_over_its_budget_waits_while_others_are_served(
    host: FleetHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Threat model: an agent cannot flood the leader or the event log."""
    term = host.term
    monkeypatch.setattr(term, "budgets", replace(term.budgets, rate=1e-6, burst=50))
    async with host.agent("liar") as liar, host.agent("liar") as again, host.agent("honest") as honest:
        await liar.connect()
        for number in range(100):
            await liar.send(heartbeat=pb.Heartbeat(load=pb.NodeLoad(load1=number)))
        await eventually(lambda: term.budgets.delay("liar") > 0, "the budget is spent", SECONDS)
        again.sequence = 1000
        await again.connect()
        await honest.connect()
        await honest.receive("ack")
        assert term.inventory.nodes["liar"].sequence_filter.sequence <= 51
        assert not again.received


async def test_parallel_streams_share_one_budget(host: FleetHost, monkeypatch: pytest.MonkeyPatch) -> None:
    term = host.term
    monkeypatch.setattr(term, "budgets", replace(term.budgets, rate=1e-6, burst=0.5))
    async with host.agent("liar") as one, host.agent("liar") as two, host.agent("honest") as honest:
        one.open()
        two.open()
        await honest.connect()
        await honest.receive("ack")
        await one.send(sequence=1, register=one.description())
        await two.send(sequence=2, register=two.description())
        await eventually(lambda: bool(one.received or two.received), "a stream is accepted", SECONDS)
        await apply(host, model(replicas=0))
        assert [event.change.kind for event in term.inventory.nodes["liar"].events] == ["ready", "registered"]
