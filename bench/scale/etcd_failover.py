"""Measure the read latency of the etcd client while one of three members fails."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

from controlplane.store import kv
from controlplane.store.client import EtcdClient
from controlplane.store.errors import StoreError
from tests.support.etcd import EtcdCluster, run_etcd

PREFIX = b"/bench/"


@dataclass
class Measurements:
    """Results of one fault. Times are in seconds, and `last_failure` counts from the fault."""

    longest_read: float = 0.0
    last_failure: float = 0.0
    failed_reads: int = 0


async def read(client: EtcdClient, measured: Measurements, fault_time: float) -> None:
    while True:
        start = time.monotonic()
        try:
            await client.get(PREFIX)
        except StoreError:
            measured.failed_reads += 1
            measured.last_failure = time.monotonic() - fault_time
        measured.longest_read = max(measured.longest_read, time.monotonic() - start)
        await asyncio.sleep(0.01)


async def write(endpoints: list[str]) -> None:
    """Write a new key every 20 ms, ignoring failures."""
    async with EtcdClient(endpoints) as client:
        number = 0
        while True:
            number += 1
            with contextlib.suppress(StoreError):
                await client.txn([], [kv.put(PREFIX + str(number).encode(), b"x")])
            await asyncio.sleep(0.02)


async def measure(cluster: EtcdCluster, role: str, fault: str, seconds: float) -> None:
    """Kill or suspend the member that the client uses, and print the results."""
    victim = cluster.leader() if role == "leader" else cluster.follower()
    endpoints = [victim.endpoint, *(m.endpoint for m in cluster.members if m is not victim)]
    measured = Measurements()
    async with EtcdClient(endpoints) as client:
        await client.get(PREFIX)
        tasks = [asyncio.create_task(write(endpoints))]
        await asyncio.sleep(1.0)
        (victim.running.kill if fault == "kill" else victim.running.suspend)()
        tasks.append(asyncio.create_task(read(client, measured, time.monotonic())))
        await asyncio.sleep(seconds)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    print(
        f"{role:8} {fault:8} longest read {measured.longest_read * 1000:4.0f} ms, "
        f"{measured.failed_reads} failed, the last after {measured.last_failure:.2f} s"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--seconds", type=float, default=5.0, help="how long to measure after each fault")
    seconds = parser.parse_args().seconds
    for role in ("follower", "leader"):
        for fault in ("kill", "suspend"):
            with tempfile.TemporaryDirectory() as directory, run_etcd(Path(directory), 3) as cluster:
                asyncio.run(measure(cluster, role, fault, seconds))


if __name__ == "__main__":
    main()
