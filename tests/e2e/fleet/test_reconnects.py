"""Resource use of the leader over a thousand agent reconnects."""

import asyncio
import os

from tests.support.etcd import EtcdCluster
from tests.support.fleet import SECONDS, leading
from tests.support.waiting import eventually


async def test_reconnects_leak_no_tasks_or_descriptors(etcd: EtcdCluster) -> None:
    """Each reconnect uses a new TLS connection, and every fifth closes before the Ack."""
    async with leading(etcd) as host:
        connections = host.term.connections

        async def storm(name: str, numbers: range) -> None:
            for number in numbers:
                async with host.agent(name, sequence=number) as agent:
                    await agent.connect()
                    if number % 5:
                        await agent.receive("ack")

        async def storms(numbers: range) -> None:
            await asyncio.gather(*(storm(f"gpu-{node}", numbers) for node in range(10)))
            await eventually(lambda: connections.nodes() == [], "the streams are gone", SECONDS)

        await storms(range(10))
        tasks, files = len(asyncio.all_tasks()), descriptors()
        await storms(range(10, 110))
        await eventually(lambda: len(asyncio.all_tasks()) <= tasks, "no task is left", SECONDS)
        await eventually(lambda: descriptors() <= files + 2, "no descriptor is left", SECONDS)
        assert len(host.term.requests) == 0
        assert [node.sequence_filter.sequence for node in host.term.inventory.nodes.values()] == [110] * 10


def descriptors() -> int:
    return len(os.listdir("/proc/self/fd"))
