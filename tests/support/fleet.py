"""Fleet hosts with real gRPC and etcd, and simulated agents."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field, replace
from types import TracebackType
from typing import Any, Self

import grpc

from akv.v1 import agent_pb2 as pb
from akv.v1 import agent_pb2_grpc, fleet_pb2_grpc
from controlplane.base.channels import DIRECT_OPTIONS
from controlplane.etcd.client import EtcdClient
from controlplane.etcd.election import ElectionState, campaign
from controlplane.etcd.lease import Lease
from controlplane.fleet.leader.inventory.nodes import FleetTimeouts
from controlplane.fleet.leader.service import Fleet
from controlplane.fleet.leader.term import LeaderTerm
from controlplane.security import tls, tls_channel
from controlplane.security.credentials import CredentialFiles
from controlplane.security.pki import Role
from tests.support.etcd import EtcdCluster
from tests.support.pki import TestAuthority, run_authority
from tests.support.waiting import eventually

SECONDS = 60.0
MAX_MESSAGE = 4 << 20


class FleetHost:
    """A fleet service whose election state the test controls.

    It uses mTLS by default. `plaintext` disables TLS; `insecure` also accepts unauthenticated callers.
    """

    def __init__(
        self,
        name: str,
        authority: TestAuthority | None = None,
        *,
        plaintext: bool = False,
        insecure: bool = False,
        poll_seconds: float = 0.02,
        **fleet: Any,
    ) -> None:
        self.name = name
        self.authority = authority or run_authority()
        self._tls = not (plaintext or insecure)
        self.election = ElectionState()
        self.fleet = Fleet(
            name,
            require_identity=not insecure,
            channel=lambda target: self._channel_to(target, Role.HOST, name),
            poll_seconds=poll_seconds,
            **fleet,
        )
        self.api = ""
        self.events: list[tuple[str, ...]] = []
        self._server = grpc.aio.server(options=[("grpc.max_receive_message_length", MAX_MESSAGE)])
        self._task: asyncio.Task[None] | None = None
        self._client: EtcdClient | None = None

    @property
    def term(self) -> LeaderTerm:
        term = self.fleet.term()
        assert term is not None, f"{self.name} does not lead"
        return term

    async def start(self, address: str = "127.0.0.1") -> None:
        for register in self.fleet.registrations:
            register(self._server)
        if self._tls:
            files = self.authority.once(Role.HOST, self.name)
            port = self._server.add_secure_port(f"{address}:0", tls.server_credentials(files))
        else:
            port = self._server.add_insecure_port(f"{address}:0")
        self.api = f"{address}:{port}"
        await self._server.start()
        self._task = asyncio.create_task(
            self.fleet.run(lambda: self.election, lambda *event: self.events.append(event))
        )

    async def lead(self, endpoint: str) -> None:
        """Win the election and wait for the term to start."""
        self._client = EtcdClient([endpoint], call_seconds=SECONDS)
        lease = await Lease.grant(self._client, 60)
        won = await campaign(self._client, lease, self.name)
        assert won is not None, "another host leads"
        self.election = ElectionState(self._client, won, self.name, self.api)
        await eventually(lambda: self.fleet.term() is not None, f"{self.name} leads", SECONDS)

    def knows_leader(self) -> bool:
        return self.fleet._election.leader_api != ""

    def follow(self, leader: FleetHost) -> None:
        self.election = ElectionState(None, None, leader.name, leader.api)

    async def resign(self, leader: FleetHost | None = None) -> None:
        leadership = self.election.leadership
        assert leadership is not None
        self.election = (
            ElectionState() if leader is None else ElectionState(None, None, leader.name, leader.api)
        )
        await leadership.lease.close()
        await eventually(lambda: self.fleet._term is None, f"{self.name} stands by", SECONDS)

    async def stop(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)
        await self._server.stop(0.2)
        if self.election.leadership is not None:
            await self.election.leadership.lease.close()
        if self._client is not None:
            await self._client.close()

    def channel(self, role: Role, name: str) -> grpc.aio.Channel:
        return self._channel_to(self.api, role, name)

    def agent(self, node: str = "gpu-1", **fields: Any) -> SimAgent:
        return SimAgent(node, self.channel(Role.AGENT, node), **fields)

    @contextlib.asynccontextmanager
    async def operator(self, role: Role = Role.ADMIN, name: str = "olga") -> AsyncIterator[Any]:
        """Yield a FleetService stub."""
        async with self.channel(role, name) as channel:
            yield fleet_pb2_grpc.FleetServiceStub(channel)

    def _channel_to(self, target: str, role: Role, name: str) -> grpc.aio.Channel:
        if not self._tls:
            return grpc.aio.insecure_channel(target, options=DIRECT_OPTIONS)
        return secure_channel(target, self.authority.once(role, name))


@contextlib.asynccontextmanager
async def leading(etcd: EtcdCluster, *, stalls: bool = False, **host: Any) -> AsyncIterator[FleetHost]:
    """Run a leader. Other keyword arguments go to FleetHost.

    A manual clock may jump during any write, so it disables the write timeout unless `stalls` is set.
    """
    if "clock" in host and not stalls:
        host["timeouts"] = replace(host.get("timeouts") or FleetTimeouts(), write=1e9)
    leader = FleetHost("host-1", **host)
    await leader.start()
    await leader.lead(etcd.endpoints[0])
    try:
        yield leader
    finally:
        await leader.stop()


def secure_channel(target: str, files: CredentialFiles) -> grpc.aio.Channel:
    options = [*tls_channel.TLS_OPTIONS, ("grpc.use_local_subchannel_pool", 1)]
    return grpc.aio.secure_channel(target, tls_channel.channel_credentials(files.load()), options=options)


@dataclass
class SimAgent:
    """An agent scripted by the test. Leader messages are collected in `received`."""

    node_id: str
    channel: grpc.aio.Channel
    incarnation: int = 1
    sequence: int = 0
    received: list[pb.LeaderMessage] = field(default_factory=list)
    on_message: Callable[[pb.LeaderMessage], Any] | None = None
    gpus: int = 0
    call: Any = None
    _reader: asyncio.Task[None] | None = None
    closed: asyncio.Event = field(default_factory=asyncio.Event)
    _updated: asyncio.Event = field(default_factory=asyncio.Event)
    _write_lock: asyncio.Lock = field(default_factory=asyncio.Lock)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    def description(self, **fields: Any) -> pb.Register:
        gpus = [
            pb.Gpu(index=n, uuid=f"{self.node_id}-gpu{n}", model="H100", memory_total_bytes=80 << 30)
            for n in range(self.gpus)
        ]
        base: dict[str, Any] = {
            "node_id": self.node_id,
            "incarnation": self.incarnation,
            "agent_version": "0.1.0",
            "gpus": gpus,
            "memory_total_bytes": 1 << 40,
            "engines": pb.EnginesReport(versions={"vllm": "1"}),
            "address": "127.0.0.1",
        }
        return pb.Register(**{**base, **fields})

    async def connect(self, *, read: bool = True, **fields: Any) -> SimAgent:
        self.open(read=read)
        await self.send(register=self.description(**fields))
        return self

    def open(self, *, read: bool = True) -> None:
        """Open the stream without registering."""
        self.call = agent_pb2_grpc.AgentServiceStub(self.channel).Connect()
        self.closed = asyncio.Event()
        if read:
            self.listen()

    def listen(self) -> None:
        self._reader = asyncio.create_task(self._read())

    async def send(self, *, sequence: int | None = None, **part: Any) -> None:
        """Send a message, by default with the next sequence number."""
        async with self._write_lock:  # gRPC allows one write at a time
            self.sequence = self.sequence + 1 if sequence is None else sequence
            with contextlib.suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
                await self.call.write(pb.AgentMessage(sequence=self.sequence, **part))

    async def receive(self, kind: str, count: int = 1) -> Any:
        """Wait for the `count`th message of a kind."""
        try:
            async with asyncio.timeout(SECONDS):
                while len(self.of_kind(kind)) < count and not self.closed.is_set():
                    self._updated.clear()
                    await self._updated.wait()
        except TimeoutError:
            raise AssertionError(f"not within {SECONDS} s: {kind} came") from None
        found = self.of_kind(kind)
        assert len(found) >= count, f"the stream ended without {kind}: {await self.status()}"
        return found[count - 1]

    def of_kind(self, kind: str) -> list[Any]:
        return [getattr(m, kind) for m in self.received if m.WhichOneof("message") == kind]

    async def status(self) -> tuple[grpc.StatusCode, str]:
        """Wait for the stream's final status."""
        async with asyncio.timeout(SECONDS):
            return await self.call.code(), await self.call.details()

    async def leader_hint(self) -> str:
        return str(dict(iter(await self.call.trailing_metadata())).get("akv-leader", ""))

    async def drop(self) -> None:
        """Cancel the stream, as in a network failure."""
        if self._reader is not None:
            self._reader.cancel()
            await asyncio.gather(self._reader, return_exceptions=True)
            self._reader = None
        if self.call is not None:
            self.call.cancel()

    async def close(self) -> None:
        await self.drop()
        await self.channel.close()

    async def _read(self) -> None:
        try:
            while True:
                message = await self.call.read()
                if not isinstance(message, pb.LeaderMessage):
                    return
                self.received.append(message)
                self._updated.set()
                if self.on_message is not None:
                    await self.on_message(message)
        except grpc.aio.AioRpcError:
            return
        finally:
            self.closed.set()
            self._updated.set()


class RunningAgent(SimAgent):
    """A simulated agent that executes shard commands in memory."""

    def __init__(self, node_id: str, channel: grpc.aio.Channel, **fields: Any) -> None:
        super().__init__(node_id, channel, **fields)
        self.shards: dict[str, pb.RunningShard] = {}
        self.starts: list[pb.StartShard] = []
        self.hold_starts = False
        self.on_message = self._execute

    async def connect(self, *, read: bool = True, **fields: Any) -> SimAgent:
        return await super().connect(read=read, running_shards=list(self.shards.values()), **fields)

    async def _execute(self, message: pb.LeaderMessage) -> None:
        match message.WhichOneof("message"):
            case "start_shard":
                await self._start(message.start_shard)
            case "stop_shard":
                await self._stop(message.stop_shard)
            case "drain_shard":
                await self._stop(message.drain_shard)

    async def _start(self, start: pb.StartShard) -> None:
        self.starts.append(start)
        self.shards[start.shard_id] = pb.RunningShard(
            shard_id=start.shard_id,
            replica_id=start.replica_id,
            generation=start.generation,
            state=pb.SHARD_STATE_STARTING,
            gpu_uuids=start.gpu_uuids,
        )
        await self.send(command_response=pb.CommandResponse(request_id=start.request_id))
        if not self.hold_starts:
            await self.serve(start.shard_id)

    async def serve(self, shard_id: str) -> None:
        """Report that a starting shard is ready."""
        shard = self.shards[shard_id]
        shard.state = pb.SHARD_STATE_RUNNING
        await self.send_event(shard, pb.SHARD_STATE_RUNNING, port=8000)

    async def crash(self, shard_id: str) -> None:
        shard = self.shards.pop(shard_id)
        await self.send_event(
            shard, pb.SHARD_STATE_FAILED, error="exit code 3", exit_code=3, last_output=["Traceback", "boom"]
        )

    async def send_event(self, shard: pb.RunningShard, state: pb.ShardState.ValueType, **fields: Any) -> None:
        await self.send(
            shard_event=pb.ShardEvent(
                shard_id=shard.shard_id, generation=shard.generation, state=state, **fields
            )
        )

    async def _stop(self, stop: pb.StopShard | pb.DrainShard) -> None:
        shard = self.shards.get(stop.shard_id)
        here = shard is not None and stop.generation in {0, shard.generation}
        await self.send(command_response=pb.CommandResponse(request_id=stop.request_id, gone=not here))
        if here:
            await self.send_event(self.shards.pop(stop.shard_id), pb.SHARD_STATE_STOPPED)


# Heartbeats are frequent, but the `suspect` timeout is long, so that nodes stay healthy if the test process
# stalls.
FAST = FleetTimeouts(heartbeat=0.5, suspect=SECONDS)
