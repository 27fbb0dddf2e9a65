"""Measure poll latency and change propagation with many simulated gateways on one etcd quorum.

Each gateway reads the card set every second and watches it. Only `--full` of them also decode it and
compute a plan, so that the simulation fits on one machine. During the run, one card is sick for five
seconds. The results are printed as JSON.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import logging
import multiprocessing
import resource
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any
from uuid import uuid4

import psutil
import structlog
import uvloop

from bench.scale.light_gateway import LightGateway
from controlplane.gateway.reader import EtcdSession
from controlplane.model.cards import Health
from controlplane.model.debounce import PollLimits
from controlplane.model.view import GatewayView
from controlplane.store.errors import StoreError
from tests.support.cluster_records import ClusterRecords, TestCard
from tests.support.etcd import EtcdCluster, run_etcd

CARDS = 8
POLL_SECONDS = 1.0
CALL_SECONDS = 0.5
BETWEEN_READS = 0.02
START_SECONDS = 60.0
SICK_FOR_SECONDS = 5.0
DESCRIPTORS_EACH = 16


@dataclass
class Measurements:
    """Samples of one simulator process, in seconds. Timestamps are CLOCK_MONOTONIC."""

    polls: list[float] = field(default_factory=list)
    failed: int = 0
    out_at: list[float] = field(default_factory=list)
    back_at: list[float] = field(default_factory=list)
    fingerprints: set[str] = field(default_factory=set)
    cpu_seconds: float = 0.0


class Gateway:
    """A simulated gateway that uses the real etcd session and planner."""

    def __init__(self, endpoints: list[str], measured: Measurements, victim: str) -> None:
        self._wake = asyncio.Event()
        self._session = EtcdSession(endpoints, CALL_SECONDS, self._wake)
        self._view = GatewayView(PollLimits(3, 3, POLL_SECONDS), 128)
        self._measured = measured
        self._victim = victim
        self._was_out = False
        self.measuring = False
        self.ready = asyncio.Event()

    async def run(self, delay: float) -> None:
        await asyncio.sleep(delay)
        due = time.monotonic()
        try:
            while True:
                start = time.monotonic()
                is_poll = start >= due
                if is_poll:
                    due = start + POLL_SECONDS
                self._wake.clear()
                await self._read(start, is_poll=is_poll)
                await asyncio.sleep(BETWEEN_READS)
                try:
                    async with asyncio.timeout(max(0.0, due - time.monotonic())):
                        await self._wake.wait()
                except TimeoutError:
                    continue
        finally:
            await self._session.close()

    async def _read(self, start: float, *, is_poll: bool) -> None:
        try:
            snapshot = await self._session.read()
        except StoreError as error:
            self._view.failed(str(error), start)
            self._measured.failed += self.measuring
            return
        now = time.monotonic()
        if self.measuring and is_poll:
            self._measured.polls.append(now - start)
        self._view.observe(snapshot, start, is_poll)
        self._session.watch_after(snapshot.revision)
        self._record_plan(now)

    def _record_plan(self, now: float) -> None:
        plan = self._view.plan
        if plan is None:
            return
        self.ready.set()
        self._measured.fingerprints.add(plan.fingerprint)
        is_out = not any(card.serial == self._victim and card.routable for card in plan.cards)
        if is_out != self._was_out:
            self._was_out = is_out
            (self._measured.out_at if is_out else self._measured.back_at).append(now)


class PollRecorder:
    """Records the poll latencies of light gateways. None is a failed poll."""

    def __init__(self, measured: Measurements) -> None:
        self._measured = measured
        self.measuring = False

    def record(self, seconds: float | None) -> None:
        if not self.measuring:
            return
        if seconds is None:
            self._measured.failed += 1
        else:
            self._measured.polls.append(seconds)


async def simulate(
    count: int, full: int, endpoints: list[str], victim: str, driver: Connection
) -> Measurements:
    """Run gateways, send "ready", and measure between the driver's next two messages."""
    measured = Measurements()
    light = PollRecorder(measured)
    gateways: list[Gateway | LightGateway] = [
        Gateway(endpoints[number % 3 :] + endpoints[: number % 3], measured, victim)
        if number < full
        else LightGateway(endpoints[number % 3], POLL_SECONDS, CALL_SECONDS, light.record)
        for number in range(count)
    ]
    tasks = [
        asyncio.create_task(gateway.run(START_SECONDS / 6 * number / count))
        for number, gateway in enumerate(gateways)
    ]
    async with asyncio.timeout(START_SECONDS):
        for gateway in gateways:
            await gateway.ready.wait()
    driver.send("ready")
    await asyncio.to_thread(driver.recv)
    before = resource.getrusage(resource.RUSAGE_SELF)
    light.measuring = True
    for gateway in gateways:
        if isinstance(gateway, Gateway):
            gateway.measuring = True
    await asyncio.to_thread(driver.recv)
    after = resource.getrusage(resource.RUSAGE_SELF)
    measured.cpu_seconds = after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime
    for task in tasks:
        task.cancel()
    for result in await asyncio.gather(*tasks, return_exceptions=True):
        if isinstance(result, Exception):
            raise result
    return measured


def run_simulator(count: int, full: int, endpoints: list[str], victim: str, driver: Connection) -> None:
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = 1024 + DESCRIPTORS_EACH * count
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(wanted, hard), hard))
    # Silence the warnings about slow endpoints.
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    driver.send(asdict(uvloop.run(simulate(count, full, endpoints, victim, driver))))


@contextmanager
def simulators(options: argparse.Namespace, endpoints: list[str], victim: str) -> Iterator[list[Connection]]:
    """Start the simulator processes and yield their pipes once all are ready."""
    context = multiprocessing.get_context("spawn")
    pipes = [context.Pipe() for _ in range(options.processes)]
    share = options.gateways // options.processes
    full = options.full // options.processes
    workers = [
        context.Process(target=run_simulator, args=(share, full, endpoints, victim, pipe[1]), daemon=True)
        for pipe in pipes
    ]
    for worker in workers:
        worker.start()
    try:
        for pipe_end, _ in pipes:
            receive(pipe_end, START_SECONDS + 30.0)
        yield [pipe_end for pipe_end, _ in pipes]
    finally:
        for worker in workers:
            worker.join(10.0)
            worker.kill()


def receive(pipe: Connection, seconds: float) -> Any:
    if not pipe.poll(seconds):
        raise TimeoutError(f"a process of simulated gateways sent nothing in {seconds} s")
    return pipe.recv()


def etcd_cpu_seconds(cluster: EtcdCluster) -> float:
    used = [psutil.Process(member.running.pid).cpu_times() for member in cluster.members]
    return float(sum(times.user + times.system for times in used))


def measure(options: argparse.Namespace, cluster: EtcdCluster) -> dict[str, Any]:
    records = ClusterRecords(cluster.members[0], str(uuid4()))
    records.create()
    cards = [records.join(f"L{number}P0") for number in range(CARDS)]
    with simulators(options, cluster.endpoints, cards[0].serial) as pipes:
        time.sleep(2.0)  # Let the last watches start.
        started, cpu = time.monotonic(), etcd_cpu_seconds(cluster)
        for pipe in pipes:
            pipe.send("measure")
        sick_at, healthy_at = flap_card(records, cards[0], options.seconds)
        time.sleep(max(0.0, started + options.seconds - time.monotonic()))
        seconds, cpu = time.monotonic() - started, etcd_cpu_seconds(cluster) - cpu
        for pipe in pipes:
            pipe.send("end")
        parts = [Measurements(**receive(pipe, 60.0)) for pipe in pipes]
    polls = sorted(value for part in parts for value in part.polls)
    return {
        "gateways": options.gateways // options.processes * options.processes,
        "full": options.full // options.processes * options.processes,
        "seconds": round(seconds, 1),
        "polls": len(polls),
        "failed_polls": sum(part.failed for part in parts),
        "poll_ms": summarize(polls, 0.0),
        "sick_to_out_ms": summarize(sorted(value for part in parts for value in part.out_at), sick_at),
        "healthy_to_in_ms": summarize(sorted(value for part in parts for value in part.back_at), healthy_at),
        "fingerprints": len(set().union(*(part.fingerprints for part in parts))),
        "etcd_cores": round(cpu / seconds, 2),
        "gateway_cores": round(sum(part.cpu_seconds for part in parts) / seconds, 2),
    }


def flap_card(records: ClusterRecords, card: TestCard, seconds: float) -> tuple[float, float]:
    """Mark a card sick and then healthy, and return the time of each write."""
    time.sleep(seconds / 3)
    sick_at = time.monotonic()
    records.health(card, Health.SICK)
    time.sleep(SICK_FOR_SECONDS)
    healthy_at = time.monotonic()
    records.health(card, Health.HEALTHY)
    return sick_at, healthy_at


def summarize(values: list[float], since: float) -> dict[str, float | int]:
    """Return the count, median, p99 and maximum of sorted times, in milliseconds after `since`."""
    if not values:
        return {"count": 0}
    indexes = {"p50": len(values) // 2, "p99": len(values) * 99 // 100, "max": -1}
    return {"count": len(values)} | {
        name: round((values[index] - since) * 1000, 1) for name, index in indexes.items()
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--gateways", type=int, default=1000)
    parser.add_argument("--full", type=int, default=100, help="gateways that also decode and plan")
    parser.add_argument("--processes", type=int, default=2)
    parser.add_argument("--seconds", type=float, default=30.0, help="length of the measurement")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory, run_etcd(Path(directory), 3) as cluster:
        print(json.dumps(measure(options, cluster), indent=2))


if __name__ == "__main__":
    main()
