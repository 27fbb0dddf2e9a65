"""Measure the load that many gateways put on a cluster of three hosts, and how fast a change reaches them.

The hosts, their etcd members and the cards are real processes. Each simulated gateway runs the real poll,
watch, member discovery and reports, without a dataplane. After an idle period, one card stops and comes back.
The results are printed as JSON.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import logging
import multiprocessing
import resource
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field
from multiprocessing.connection import Connection
from typing import Any
from uuid import uuid4

import grpc
import psutil
import structlog
import uvloop

from akv.cli.local.cluster import LocalCluster
from akv.cli.local.process import wait_until
from akv.v1 import cache_pb2, cache_pb2_grpc, dataplane_pb2
from controlplane.base.addresses import HostPort, parse_host_port
from controlplane.base.tasks import take_event
from controlplane.cluster.gateway.members import MemberSource
from controlplane.cluster.gateway.reader import ClusterReader
from controlplane.cluster.gateway.reports import send_reports
from controlplane.cluster.gateway.source import MIN_READ_INTERVAL
from controlplane.gateway.reporter import GatewayReporter
from controlplane.model.cards import Health
from controlplane.model.debounce import PollLimits
from controlplane.model.plan import GatewayPlan
from controlplane.model.view import GatewayView

CARDS = 8
POLL_SECONDS = 1.0
# Gateways start evenly over this time, which spreads their periodic calls too.
RAMP_SECONDS = 10.0
START_SECONDS = 90.0
BASELINE_SECONDS = 10.0
SETTLE_SECONDS = 5.0
DESCRIPTORS_EACH = 16


@dataclass
class Measurements:
    """Samples of one simulator process, in seconds. Timestamps are Unix times."""

    polls: list[float] = field(default_factory=list)
    idle_polls: int = 0
    failed: int = 0
    out_at: list[float] = field(default_factory=list)
    back_at: list[float] = field(default_factory=list)
    fingerprints: set[str] = field(default_factory=set)


@dataclass(frozen=True)
class Simulation:
    """Parameters of one simulator process. `victim` is the serial of the card that stops."""

    gateways: int
    hosts: list[HostPort]
    victim: str
    call_seconds: float


class Gateway:
    """The control process of a gateway that has a client in one namespace."""

    def __init__(self, number: int, simulation: Simulation, measured: Measurements) -> None:
        first = number % len(simulation.hosts)
        self._hosts = MemberSource(
            simulation.hosts[first:] + simulation.hosts[:first], simulation.call_seconds
        )
        self._wake = asyncio.Event()
        self._view = GatewayView(PollLimits(3, 3, POLL_SECONDS), 128)
        self._reader = ClusterReader(self._hosts, self._view, simulation.call_seconds, self._wake)
        self._reporter = GatewayReporter()
        self._status = dataplane_pb2.GetStatusResponse(host_uuid=str(uuid4()), plan_sequence=1)
        self._status.namespace_states.add(name="bench", sessions=1)
        self._measured = measured
        self._victim = simulation.victim
        self._was_out = False
        self.ready = asyncio.Event()

    async def run(self, delay: float) -> None:
        await asyncio.sleep(delay)
        try:
            await asyncio.gather(
                self._poll(),
                self._reader.run_member_refresh(POLL_SECONDS),
                send_reports(self._reporter, self._hosts, lambda _: None),
            )
        finally:
            await self._reader.close()

    async def _poll(self) -> None:
        due = time.monotonic()
        while True:
            start = time.monotonic()
            is_poll = start >= due
            if is_poll:
                due = start + POLL_SECONDS
            decision = await self._reader.read(start, is_poll)
            if decision.stale is not None:
                self._measured.failed += 1
            elif is_poll:
                self._measured.polls.append(time.monotonic() - start)
            if decision.changed and self._view.plan is not None:
                self._record_plan(self._view.plan)
            await asyncio.sleep(MIN_READ_INTERVAL)
            await take_event(self._wake, max(0.0, due - time.monotonic()))

    def _record_plan(self, plan: GatewayPlan) -> None:
        self.ready.set()
        self._reporter.update(self._status, plan)
        self._measured.fingerprints.add(plan.fingerprint)
        is_out = not any(card.serial == self._victim and card.routable for card in plan.cards)
        if is_out != self._was_out:
            self._was_out = is_out
            (self._measured.out_at if is_out else self._measured.back_at).append(time.time())


async def simulate(simulation: Simulation, driver: Connection) -> Measurements:
    """Run gateways, send "ready" to the driver, and return the measurements.

    The driver's next three messages mark the start of the idle period, its end, and the end of the run.
    """
    measured = Measurements()
    gateways = [Gateway(number, simulation, measured) for number in range(simulation.gateways)]
    tasks = [
        asyncio.create_task(gateway.run(RAMP_SECONDS * number / len(gateways)))
        for number, gateway in enumerate(gateways)
    ]
    async with asyncio.timeout(START_SECONDS):
        for gateway in gateways:
            await gateway.ready.wait()
    driver.send("ready")
    await asyncio.to_thread(driver.recv)
    measured.polls, measured.failed = [], 0
    await asyncio.to_thread(driver.recv)
    measured.idle_polls = len(measured.polls)
    await asyncio.to_thread(driver.recv)
    for task in tasks:
        task.cancel()
    for result in await asyncio.gather(*tasks, return_exceptions=True):
        if isinstance(result, Exception):
            raise result
    return measured


def run_simulator(simulation: Simulation, driver: Connection) -> None:
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = 1024 + DESCRIPTORS_EACH * simulation.gateways
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(wanted, hard), hard))
    # Silence the warnings about slow endpoints.
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    driver.send(asdict(uvloop.run(simulate(simulation, driver))))


@contextmanager
def simulators(simulation: Simulation, processes: int) -> Iterator[list[Connection]]:
    """Start the simulator processes and yield their pipes once all are ready."""
    context = multiprocessing.get_context("spawn")
    pipes = [context.Pipe() for _ in range(processes)]
    workers = [
        context.Process(target=run_simulator, args=(simulation, pipe[1]), daemon=True) for pipe in pipes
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


def send_all(pipes: list[Connection], message: str) -> None:
    for pipe in pipes:
        pipe.send(message)


def receive(pipe: Connection, seconds: float) -> Any:
    if not pipe.poll(seconds):
        raise TimeoutError(f"a process of simulated gateways sent nothing in {seconds} s")
    return pipe.recv()


def cpu_seconds(pids: list[int]) -> float:
    used = [psutil.Process(pid).cpu_times() for pid in pids]
    return float(sum(times.user + times.system for times in used))


def measure_cores(cluster: LocalCluster, seconds: float) -> tuple[float, float]:
    """Return the cores that all etcd members, and all cluster services, use over the next `seconds`."""
    etcd, services = [host.etcd_pid() for host in cluster.hosts], [host.service.pid for host in cluster.hosts]
    etcd_before, services_before = cpu_seconds(etcd), cpu_seconds(services)
    time.sleep(seconds)
    return (cpu_seconds(etcd) - etcd_before) / seconds, (cpu_seconds(services) - services_before) / seconds


def measure(options: argparse.Namespace, cluster: LocalCluster) -> dict[str, Any]:
    victim = cluster.cards[0]
    hosts = [parse_host_port(host.endpoint) for host in cluster.hosts]
    simulation = Simulation(options.gateways // options.processes, hosts, victim.serial, options.call_seconds)
    gateways = simulation.gateways * options.processes
    etcd_baseline, service_baseline = measure_cores(cluster, BASELINE_SECONDS)
    with simulators(simulation, options.processes) as pipes:
        time.sleep(SETTLE_SECONDS)
        send_all(pipes, "idle")
        etcd_cores, service_cores = measure_cores(cluster, options.seconds)
        send_all(pipes, "changes")
        reported = reporting_gateways(cluster)
        sick_at = change_health(cluster, victim.kill, Health.SICK)
        healthy_at = change_health(cluster, victim.start, Health.HEALTHY)
        send_all(pipes, "end")
        parts = [Measurements(**receive(pipe, 60.0)) for pipe in pipes]
    polls = sorted(value for part in parts for value in part.polls)
    # Simulators that are short of CPU poll too rarely, which would understate the load per gateway. Derive
    # the effective number of gateways from the polls that really ran.
    effective = sum(part.idle_polls for part in parts) * POLL_SECONDS / options.seconds
    return {
        "gateways": gateways,
        "effective_gateways": round(effective),
        "reporting_gateways": reported,
        "polls": len(polls),
        "failed_polls": sum(part.failed for part in parts),
        "poll_ms": summarize(polls, 0.0),
        "sick_to_out_ms": summarize(sorted(value for part in parts for value in part.out_at), sick_at),
        "healthy_to_in_ms": summarize(sorted(value for part in parts for value in part.back_at), healthy_at),
        "fingerprints": len(set().union(*(part.fingerprints for part in parts))),
        "etcd": describe_load(etcd_cores, etcd_baseline, effective),
        "cluster_services": describe_load(service_cores, service_baseline, effective),
    }


def describe_load(cores: float, baseline: float, gateways: float) -> dict[str, float]:
    return {
        "cores": round(cores, 3),
        "cores_without_gateways": round(baseline, 3),
        "cpu_us_per_gateway_second": round((cores - baseline) / gateways * 1e6),
    }


def reporting_gateways(cluster: LocalCluster) -> int:
    with grpc.insecure_channel(cluster.hosts[0].endpoint) as channel:
        stub = cache_pb2_grpc.CacheServiceStub(channel)
        response = stub.ListNamespaces(cache_pb2.ListNamespacesRequest(), timeout=30.0)
    return sum(namespace.gateways for namespace in response.namespaces)


def change_health(cluster: LocalCluster, action: Callable[[], object], health: Health) -> float:
    """Stop or start the first card, and return the Unix time at which the leader recorded `health`."""

    def recorded_at() -> float | None:
        cards = (card for host in cluster.hosts[0].get_cluster().hosts for card in host.cards)
        expected = (cluster.cards[0].serial, health)
        return next((card.since for card in cards if (card.xdp_serial, card.health_xdp) == expected), None)

    action()
    since = wait_until(recorded_at, f"the card is {health.name.lower()}", START_SECONDS, every=0.5)
    time.sleep(SETTLE_SECONDS)
    return since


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
    parser.add_argument("--gateways", type=int, default=300)
    parser.add_argument("--processes", type=int, default=2)
    parser.add_argument("--seconds", type=float, default=30.0, help="length of the idle period")
    parser.add_argument("--call-seconds", type=float, default=0.5, help="the gateways' timeout for each call")
    options = parser.parse_args()
    with LocalCluster(cards=CARDS, capacity=64 << 20, hosts=3, gateways=0) as cluster:
        print(json.dumps(measure(options, cluster), indent=2))


if __name__ == "__main__":
    main()
