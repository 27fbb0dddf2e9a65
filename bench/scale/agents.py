"""Measure a leader's CPU, memory and latency with many simulated agents.

Each agent has its own certificate and TLS connection and sends a heartbeat every 5 s. The command that is
timed is GetLogs, from an operator through the leader to a random agent.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import os
import random
import resource
import statistics
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import grpc
import psutil
from akv.v1 import agent_pb2 as pb
from akv.v1 import agent_pb2_grpc, fleet_pb2, fleet_pb2_grpc

from bench.measure import cpu_seconds, percentile
from controlplane.base.backoff import Backoff
from controlplane.base.logging import configure_logging
from controlplane.base.security import pki, tls, tls_channel
from controlplane.base.security.credentials import CredentialFiles, Credentials, write_credentials
from controlplane.base.security.pki import Role
from controlplane.store.client import EtcdClient
from controlplane.store.election import ElectionState, campaign
from controlplane.store.lease import Lease
from fleet.leader.agents.connections import Connection
from fleet.leader.service import Fleet
from fleet.leader.term import LeaderTerm
from tests.support.etcd import run_etcd
from tests.support.waiting import eventually

HEARTBEAT_SECONDS = 5.0
GPUS = 8
STOP_TIMEOUT = 30.0
SERVER_OPTIONS = [("grpc.max_receive_message_length", 4 << 20), ("grpc.keepalive_time_ms", 20000)]
CHANNEL_OPTIONS = [*tls_channel.TLS_OPTIONS, ("grpc.use_local_subchannel_pool", 1)]


# --- Leader process ---


async def run_leader(directory: Path, endpoint: str) -> None:
    """Serve until stdin closes, then print the heartbeat timings as JSON."""
    configure_logging("bench", level="warning")
    files = CredentialFiles.in_directory(directory / "host")
    fleet = Fleet("host-1", require_identity=True)
    server = grpc.aio.server(options=SERVER_OPTIONS, maximum_concurrent_rpcs=8192)
    for register in fleet.registrations:
        register(server)
    port = server.add_secure_port("127.0.0.1:0", tls.server_credentials(files))
    await server.start()
    async with EtcdClient([endpoint], call_seconds=5.0) as client:
        lease = await Lease.grant(client, 60)
        leadership = await campaign(client, lease, "host-1")
        election = ElectionState(client, leadership, "host-1", f"127.0.0.1:{port}")
        task = asyncio.create_task(fleet.run(lambda: election, lambda *event: None))
        await eventually(lambda: fleet.term() is not None, "the host leads", 30.0)
        wall_times: list[float] = []
        cpu_times: list[float] = []
        instrument_heartbeats(wall_times, cpu_times)
        print(port, flush=True)
        await asyncio.to_thread(sys.stdin.read)
        print(json.dumps({"took": wall_times, "busy": cpu_times}), flush=True)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        await server.stop(0)
        await lease.close()


def instrument_heartbeats(wall_times: list[float], cpu_times: list[float]) -> None:
    """Record the wall time and CPU time that the leader spends on each heartbeat."""
    handle = LeaderTerm.handle

    def timed(self: LeaderTerm, connection: Connection, message: pb.AgentMessage) -> None:
        started, used = time.perf_counter(), time.thread_time()
        handle(self, connection, message)
        if message.HasField("heartbeat"):
            wall_times.append(time.perf_counter() - started)
            cpu_times.append(time.thread_time() - used)

    LeaderTerm.handle = timed  # type: ignore[method-assign]


# --- Agent processes ---


class Agent:
    """A simulated node with eight GPUs."""

    def __init__(self, name: str, target: str, credentials: grpc.ChannelCredentials) -> None:
        self.name = name
        self._channel = grpc.aio.secure_channel(target, credentials, options=CHANNEL_OPTIONS)
        self._sequence = 0
        self._write_lock = asyncio.Lock()

    async def run(self) -> None:
        """Keep a stream open, reconnecting with backoff."""
        backoff = Backoff(0.5, 10.0)
        while True:
            with contextlib.suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
                await self._stream()
            await asyncio.sleep(backoff.next())

    async def _stream(self) -> None:
        call = agent_pb2_grpc.AgentServiceStub(self._channel).Connect()
        await self._send(call, register=self._registration())
        responder = asyncio.create_task(self._serve_requests(call))
        beats = 0
        try:
            await asyncio.sleep(random.random() * HEARTBEAT_SECONDS)
            while not responder.done():
                await self._send(call, heartbeat=self._heartbeat(beats))
                beats += 1
                await asyncio.sleep(HEARTBEAT_SECONDS)
        finally:
            responder.cancel()
            await asyncio.gather(responder, return_exceptions=True)

    async def _send(self, call: Any, **part: Any) -> None:
        async with self._write_lock:
            self._sequence += 1
            await call.write(pb.AgentMessage(sequence=self._sequence, **part))

    async def _serve_requests(self, call: Any) -> None:
        while isinstance(message := await call.read(), pb.LeaderMessage):
            if message.HasField("logs_request"):
                response = pb.LogsResponse(
                    request_id=message.logs_request.request_id, lines=["x" * 80] * 20, sources=["agent"]
                )
                await self._send(call, logs_response=response)

    def _registration(self) -> pb.Register:
        gpus = [
            pb.Gpu(index=n, uuid=f"{self.name}-{n}", model="H100", memory_total_bytes=80 << 30)
            for n in range(GPUS)
        ]
        return pb.Register(
            node_id=self.name,
            incarnation=1,
            agent_version="0.1.0",
            features=["logs", "drain"],
            gpus=gpus,
            memory_total_bytes=1 << 40,
            engines=pb.EnginesReport(versions={"vllm": "1"}),
        )

    def _heartbeat(self, number: int) -> pb.Heartbeat:
        used = [pb.GpuMemory(index=n, used_bytes=random.randrange(1 << 30)) for n in range(GPUS)]
        beat = pb.Heartbeat(
            load=pb.NodeLoad(cpu_percent=random.random() * 100, cpu_count=64, load1=3.0),
            gpu_memory=pb.GpuMemoryReport(gpus=used),
        )
        if number % 3 == 0:
            counters = {"port_xmit_data": number << 30, "port_rcv_data": number << 30}
            port = pb.IbPort(hca="mlx5_0", port=1, state="ACTIVE", counters=counters)
            beat.ib_ports.ports.append(port)
        return beat


async def agents(directory: Path, target: str, first: int, count: int) -> None:
    async with asyncio.TaskGroup() as group:
        for number in range(first, first + count):
            credentials = tls_channel.channel_credentials(load(directory / f"gpu-{number}"))
            agent = Agent(f"gpu-{number}", target, credentials)
            group.create_task(agent.run())
            await asyncio.sleep(0.04)


def load(directory: Path) -> Credentials:
    return CredentialFiles.in_directory(directory).load()


# --- Driver ---


def issue_all(directory: Path, count: int) -> None:
    """Create a CA and certificates for the host, an administrator and every agent."""
    now = pki.utc_now()
    authority = pki.create_authority("bench", "00000000-0000-4000-8000-000000000000", now)
    names = {"host": (Role.HOST, "host-1"), "admin": (Role.ADMIN, "bench")}
    names |= {f"gpu-{n}": (Role.AGENT, f"gpu-{n}") for n in range(count)}
    for folder, (role, name) in names.items():
        key = pki.new_key()
        certificate = pki.issue(authority, key.public_key(), pki.Identity(role, name), now, 1)
        files = CredentialFiles.in_directory(directory / folder)
        write_credentials(files, authority.certificate_pem, pki.to_pem(certificate), pki.key_pem(key))


async def start(*arguments: str) -> asyncio.subprocess.Process:
    """Start this module as a subprocess."""
    return await asyncio.create_subprocess_exec(
        sys.executable,
        "-m",
        "bench.scale.agents",
        *arguments,
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        limit=1 << 26,
    )


async def wait_ready(stub: Any, count: int, seconds: float) -> float:
    """Wait until every agent is ready, and return the elapsed seconds."""
    started = time.monotonic()
    while time.monotonic() - started < seconds:
        response = await stub.ListNodes(fleet_pb2.ListNodesRequest(), timeout=120)
        if sum(node.state == fleet_pb2.NODE_STATE_READY for node in response.nodes) >= count:
            return time.monotonic() - started
        await asyncio.sleep(2.0)
    raise SystemExit(f"{len(response.nodes)} of {count} agents registered within {seconds} s")


async def round_trips(stub: Any, count: int, commands: int) -> list[float]:
    """Time sequential commands to random agents."""
    wall_times = []
    for _ in range(commands):
        request = fleet_pb2.GetLogsRequest(node_id=f"gpu-{random.randrange(count)}", lines=20)
        started = time.perf_counter()
        await stub.GetLogs(request, timeout=30)
        wall_times.append(time.perf_counter() - started)
    return wall_times


async def measure(options: argparse.Namespace) -> None:
    with tempfile.TemporaryDirectory() as name, run_etcd(Path(name) / "etcd") as etcd:
        directory = Path(name)
        issue_all(directory, options.agents)
        leader = await start("--run-leader", name, etcd.endpoints[0])
        assert leader.stdout is not None
        target = f"127.0.0.1:{(await leader.stdout.readline()).decode().strip()}"
        share = -(-options.agents // options.processes)
        spans = [(f, min(share, options.agents - f)) for f in range(0, options.agents, share)]
        simulators = [await start("--agents-of", name, target, str(first), str(n)) for first, n in spans]
        try:
            await report(options, directory, target, leader)
        finally:
            for process in simulators:
                process.kill()
                await process.wait()
            await stop_leader(leader)


async def stop_leader(leader: asyncio.subprocess.Process) -> None:
    assert leader.stdin is not None
    leader.stdin.close()
    try:
        async with asyncio.timeout(STOP_TIMEOUT):
            await leader.wait()
    except TimeoutError:
        leader.kill()
        await leader.wait()
    if leader.returncode:
        print(f"leader exited with code {leader.returncode}", file=sys.stderr)


async def report(
    options: argparse.Namespace, directory: Path, target: str, leader: asyncio.subprocess.Process
) -> None:
    credentials = tls_channel.channel_credentials(load(directory / "admin"))
    channel_options = [*CHANNEL_OPTIONS, ("grpc.max_receive_message_length", 64 << 20)]
    async with grpc.aio.secure_channel(target, credentials, options=channel_options) as channel:
        stub = fleet_pb2_grpc.FleetServiceStub(channel)
        registered = await wait_ready(stub, options.agents, 300.0)
        await asyncio.sleep(2 * HEARTBEAT_SECONDS)
        cpu, started = cpu_seconds(leader.pid), time.monotonic()
        await asyncio.sleep(options.seconds)
        used = (cpu_seconds(leader.pid) - cpu) / (time.monotonic() - started)
        commands = await round_trips(stub, options.agents, options.commands)
        response = await stub.ListNodes(fleet_pb2.ListNodesRequest(), timeout=30)
        lost = sum(node.state != fleet_pb2.NODE_STATE_READY for node in response.nodes)
        memory = psutil.Process(leader.pid).memory_info().rss / 2**20
    assert leader.stdin is not None
    assert leader.stdout is not None
    leader.stdin.close()
    handling = json.loads(await leader.stdout.readline())
    print(f"load average               {os.getloadavg()[0]:.0f} on {os.cpu_count()} cores at the end")
    print(f"agents                     {options.agents}, {lost} of them not ready at the end")
    print(f"all registered after       {registered:.1f} s")
    print(f"leader's CPU               {100 * used:.0f} % of one core over {options.seconds:g} s")
    print(f"leader's memory            {memory:.0f} MiB ({1024 * memory / options.agents:.0f} KiB per agent)")
    print_latency("heartbeat handling", handling["took"], 1e6, "us")
    print_latency("    in CPU time", handling["busy"], 1e6, "us")
    print_latency("command round trip", commands, 1e3, "ms")


def print_latency(label: str, values: list[float], scale: float, unit: str) -> None:
    p50, p99 = statistics.median(values) * scale, percentile(values, 99) * scale
    longest = max(values) * scale
    print(f"{label:26} p50 {p50:.1f} {unit}, p99 {p99:.1f} {unit}, max {longest:.1f} {unit} of {len(values)}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--agents", type=int, default=2000)
    parser.add_argument("--seconds", type=float, default=60.0, help="how long to measure the CPU")
    parser.add_argument("--commands", type=int, default=500)
    parser.add_argument("--processes", type=int, default=4, help="processes that share the agents")
    parser.add_argument("--run-leader", nargs=2, help=argparse.SUPPRESS)
    parser.add_argument("--agents-of", nargs=4, help=argparse.SUPPRESS)
    options = parser.parse_args()
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(hard, max(soft, 65536)), hard))
    if options.run_leader:
        asyncio.run(run_leader(Path(options.run_leader[0]), options.run_leader[1]))
    elif options.agents_of:
        folder, target, first, count = options.agents_of
        asyncio.run(agents(Path(folder), target, int(first), int(count)))
    else:
        asyncio.run(measure(options))


if __name__ == "__main__":
    main()
