"""Resize a cluster from 1 to 3, 5 and 3 members under load. No gateway poll may fail."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from controlplane.base.addresses import parse_host_port
from controlplane.cluster.gateway.members import MemberSource
from controlplane.cluster.gateway.reader import ClusterReader
from controlplane.etcd import kv
from controlplane.etcd.client import EtcdClient
from controlplane.etcd.errors import OutcomeUnknown, StoreUnavailable
from controlplane.model.debounce import PollLimits
from controlplane.model.view import GatewayView
from tests.support.addresses import LoopbackNet
from tests.support.cli import run_program
from tests.support.cluster_hosts import (
    ClusterHost,
    cli_json,
    cluster_hosts,
    wait_leader,
    wait_quorum,
    wait_voters,
)
from tests.support.etcd import EtcdCluster
from tests.support.procs import wait_until

GATEWAYS = 4
# The default cluster_etcd_timeout_ms of 0.5 s is too tight for a shared test machine.
POLL_SECONDS = float(os.environ.get("AKV_TEST_POLL_SECONDS", "5"))
VALUE = b"x" * 2048


class Gateway:
    """Polls like a gateway, ten times a second, and records failures and the slowest poll."""

    def __init__(self, hosts: list[ClusterHost]) -> None:
        source = MemberSource([parse_host_port(host.api) for host in hosts], POLL_SECONDS)
        self.view = GatewayView(PollLimits(), 128)
        self.reader = ClusterReader(source, self.view, POLL_SECONDS, asyncio.Event())
        self.failed: list[str] = []
        self.polls = 0
        self.slowest = 0.0

    async def run(self) -> None:
        while True:
            started_at = time.monotonic()
            decision = await self.reader.read(started_at, True)
            self.polls += 1
            self.slowest = max(self.slowest, time.monotonic() - started_at)
            if decision.stale is not None:
                self.failed.append(decision.stale)
            await asyncio.sleep(0.1)


async def write_forever(hosts: list[ClusterHost], counts: dict[str, int]) -> None:
    """Write unrelated keys continuously. Single writes may fail during a membership change."""
    async with EtcdClient([f"{host.address}:2379" for host in hosts], call_seconds=POLL_SECONDS) as client:
        number = 0
        while True:
            number += 1
            try:
                await client.txn([], [kv.put(b"/load/%d" % (number % 500), VALUE)])
                counts["written"] += 1
            except (StoreUnavailable, OutcomeUnknown):
                counts["failed"] += 1
            await asyncio.sleep(0.005)


@asynccontextmanager
async def under_load(hosts: list[ClusterHost]) -> AsyncIterator[tuple[list[Gateway], dict[str, int]]]:
    gateways = [Gateway(hosts) for _ in range(GATEWAYS)]
    counts = {"written": 0, "failed": 0}
    tasks = [asyncio.create_task(gateway.run()) for gateway in gateways]
    tasks += [asyncio.create_task(gateway.reader.run_member_refresh(0.2)) for gateway in gateways]
    tasks.append(asyncio.create_task(write_forever(hosts, counts)))
    try:
        yield gateways, counts
        assert not [task for task in tasks if task.done()], "no load task exited early"
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        for gateway in gateways:
            await gateway.reader.close()


def raft_leader(hosts: list[ClusterHost]) -> str:
    return EtcdCluster([host.etcd for host in hosts]).leader().name


async def run_command(host: ClusterHost, *arguments: str) -> None:
    """Run clustercli without blocking the load."""
    await asyncio.to_thread(cli_json, host, *arguments, run=run_program)


async def wait_for_voters(host: ClusterHost, number: int) -> None:
    await asyncio.to_thread(wait_voters, host, number, 60.0)


async def test_no_poll_fails_while_members_come_and_go(tmp_path: Path, loopback_net: LoopbackNet) -> None:
    with cluster_hosts(tmp_path, loopback_net, 5) as hosts:
        first = hosts[0]
        await run_command(first, "create_cluster", "--name", "kv-cache")
        async with under_load(hosts) as (gateways, counts):
            for host in hosts[1:3]:
                await run_command(host, "add_node", "-n", first.api)
            await wait_for_voters(first, 3)
            for host in hosts[3:]:
                await run_command(host, "add_node", "-n", first.api)
            await wait_for_voters(first, 5)
            await asyncio.to_thread(wait_quorum, first, 5)
            leader = await asyncio.to_thread(wait_leader, hosts)
            # Remove the Raft leader and the cluster leader, or one more host if they are the same.
            names = [await asyncio.to_thread(raft_leader, hosts), leader.name, "host-5", "host-4"]
            leaving = [next(h for h in hosts if h.name == name) for name in list(dict.fromkeys(names))[:2]]
            staying = [host for host in hosts if host not in leaving]
            for host in leaving:
                await run_command(staying[0], "remove_node", "-n", host.name)
            await wait_for_voters(staying[0], 3)
            goal = [gateway.polls + 10 for gateway in gateways]
            await asyncio.to_thread(
                wait_until,
                lambda: all(g.polls >= polls for g, polls in zip(gateways, goal, strict=True)),
                "ten more polls of each",
                30.0,
            )
        slowest = max(gateway.slowest for gateway in gateways)
        print(f"polls {sum(g.polls for g in gateways)}, slowest {slowest:.3f} s, writes {counts}")
        assert [gateway.failed for gateway in gateways] == [[]] * GATEWAYS
        assert counts["written"] > 100
        await asyncio.to_thread(wait_quorum, staying[0], 3)
