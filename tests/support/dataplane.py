"""Runs one akv-dataplane and gives tests full control over its settings and plans."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import grpc
import yaml
from akv_client import Client, connect

from akv.v1 import dataplane_pb2, dataplane_pb2_grpc
from controlplane.gateway.dataplane import plan_to_message
from controlplane.model.cards import RegistryEntry
from controlplane.model.nvme import CardPath
from controlplane.model.plan import GatewayPlan, PlannedCard, UnroutableReason
from controlplane.model.slots import plan_slots
from tests.support.addresses import LoopbackNet, free_port
from tests.support.procs import DEFAULT_TIMEOUT, START, Program, descriptors, python_module, wait_until
from tests.support.softcard import Card

CLUSTER = "6f3c1fb0-6a8f-4b5e-9d62-0c1b0a5d7e11"
RPC_SECONDS = 30.0


@dataclass(frozen=True)
class TestCard:
    """A plan entry. If it has no port, `Dataplane.apply` provides a software card."""

    __test__ = False

    serial: str
    host: str = "127.0.0.1"
    port: int | None = None
    routable: bool = True
    paths: tuple[CardPath, ...] = ()  # If set, these paths replace `host` and `port`.

    @classmethod
    def of(cls, card: Card, *, routable: bool = True) -> TestCard:
        return cls(card.serial, card.address[0], card.address[1], routable)

    @property
    def nqn(self) -> str:
        return f"nqn.2024-01.io.akv.test:{self.serial.lower()}"


def make_plan(cards: Sequence[TestCard], num_dbs: int = 128, cluster: str = CLUSTER) -> GatewayPlan:
    """Build the plan for cards that joined in this order."""
    registry = [RegistryEntry(card.serial, card.nqn, "", seq) for seq, card in enumerate(cards)]
    by_serial = {card.serial: card for card in cards}
    planned = tuple(
        PlannedCard(
            slot,
            serial,
            by_serial[serial].nqn,
            "",
            by_serial[serial].paths
            or (CardPath("tcp", by_serial[serial].host, str(by_serial[serial].port or 4420)),),
            None if by_serial[serial].routable else UnroutableReason.SICK,
        )
        for slot, serial in plan_slots(registry, len(registry)).slots.items()
    )
    return GatewayPlan(cluster, num_dbs, planned)


class Dataplane:
    """A dataplane process, started and stopped as a context manager. `settings` are gateway.yaml keys."""

    # A command prefix that wraps the dataplane's command, such as `nsenter`.
    launcher: Sequence[str] = ()

    def __init__(self, directory: Path, net: LoopbackNet | None = None, **settings: Any) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self.directory = directory
        self.host = (net or LoopbackNet.pick()).host(1)
        self.port = free_port(self.host)
        self.client_socket = directory / "engines/gateway.sock"
        self.settings: dict[str, Any] = {
            "cluster_hostname": self.host,
            "cluster_security": "insecure-loopback",
            "bind_address": self.host,
            "port": self.port,
            "dataplane_socket": str(directory / "dataplane.sock"),
            "client_socket": str(self.client_socket),
            "state_dir": str(directory),
            "status_file": str(directory / "status.prom"),
            "shared_memory_size": 256 << 20,
            "memory_tier_size": 0,  # Most tests are about the cards.
            # Long enough for a healthy card on a loaded machine.
            "io_timeout_ms": 5000,
            "lookup_timeout_ms": 5000,
            **settings,
        }
        self.program: Program | None = None
        self._channel: grpc.Channel | None = None
        self._cards: dict[str, Card] = {}
        self._cleanup = ExitStack()
        self.sequence = 0

    def __enter__(self) -> Dataplane:
        self.start()
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.stop()

    @property
    def config(self) -> Path:
        return self.directory / "gateway.yaml"

    @property
    def running(self) -> Program:
        assert self.program is not None
        return self.program

    def command(self) -> list[str]:
        """Write the configuration file and return the command line."""
        self.config.write_text(yaml.safe_dump(self.settings))
        return python_module("dataplane", "--config", str(self.config))

    def start(self, env: Mapping[str, str] | None = None) -> Program:
        """Start the process and wait until it serves."""
        self.program = Program([*self.launcher, *self.command()], name="akv-dataplane", env=env)
        self.program.wait_event("Dataplane ready", after=START)
        self._channel = grpc.insecure_channel(
            f"unix:{self.settings['dataplane_socket']}", options=[("grpc.use_local_subchannel_pool", 1)]
        )
        self.sequence = 0
        return self.program

    def stop(self) -> None:
        """Send SIGTERM and require a clean exit, then stop the cards that `apply` started."""
        self._close_channel()
        self._cards.clear()
        with self._cleanup:
            if self.program is not None and self.program.returncode is None:
                assert self.program.stop() == 0, self.program.tail()

    def kill(self) -> None:
        self._close_channel()
        self.running.kill()

    def _close_channel(self) -> None:
        if self._channel is not None:
            self._channel.close()
            self._channel = None

    @property
    def stub(self) -> dataplane_pb2_grpc.DataplaneServiceStub:
        assert self._channel is not None
        return dataplane_pb2_grpc.DataplaneServiceStub(self._channel)

    def apply(self, cards: Sequence[TestCard], wait_active: bool = True, **options: Any) -> GatewayPlan:
        """Apply a plan with these cards and wait until the routable ones are active."""
        plan = make_plan([self._with_address(card) for card in cards], **options)
        self.sequence += 1
        request = dataplane_pb2.ApplyPlanRequest(plan=plan_to_message(plan, self.sequence))
        wait_until(lambda: self._try_apply(request), "the dataplane to serve the plan")
        if wait_active:
            self.wait_active({card.serial for card in cards if card.routable})
        return plan

    def _with_address(self, card: TestCard) -> TestCard:
        if card.port is not None or card.paths:
            return card
        if card.serial not in self._cards:
            started = Card(self.directory / card.serial, self.host, serial=card.serial, capacity="256M")
            self._cards[card.serial] = self._cleanup.enter_context(started)
        return TestCard.of(self._cards[card.serial], routable=card.routable)

    def _try_apply(self, request: dataplane_pb2.ApplyPlanRequest) -> bool:
        """Return False if a worker was too slow to confirm the plan, which must then be sent again."""
        try:
            self.stub.ApplyPlan(request, timeout=RPC_SECONDS)
        except grpc.RpcError as error:
            if error.code() != grpc.StatusCode.UNAVAILABLE or self.running.returncode is not None:
                raise
            return False
        return True

    def status(self) -> dataplane_pb2.GetStatusResponse:
        response = self.stub.GetStatus(dataplane_pb2.GetStatusRequest(), timeout=RPC_SECONDS)
        assert isinstance(response, dataplane_pb2.GetStatusResponse)
        return response

    def card(self, serial: str) -> dataplane_pb2.CardStatus:
        return next(card for card in self.status().cards if card.serial == serial)

    def counter(self, name: str) -> int:
        return self.status().counters[name]

    def wait_active(self, serials: set[str], seconds: float = DEFAULT_TIMEOUT) -> None:
        def probe() -> bool:
            return {card.serial for card in self.status().cards if card.active} == serials

        wait_until(probe, f"active cards {sorted(serials)}", seconds)

    def wait_counter(self, name: str, value: int, seconds: float = DEFAULT_TIMEOUT) -> None:
        wait_until(lambda: self.counter(name) == value, f"{name} = {value}", seconds)

    def wait_for_memory_pages(self, size: int) -> None:
        """Wait until the memory tier can take `size` bytes. It prepares pages once a client may use it."""
        wait_until(lambda: self.counter("memory_tier_ready_bytes") >= size, "the memory tier's pages")

    def descriptors(self) -> int:
        return len(descriptors(self.running.pid))

    def resident_bytes(self) -> int:
        pages = Path(f"/proc/{self.running.pid}/statm").read_text(encoding="ascii").split()[1]
        return int(pages) * os.sysconf("SC_PAGE_SIZE")

    def client(self, namespace: str = "default", *, tcp: bool = False, **options: Any) -> Client:
        """Connect a client that is strict and has generous timeouts, unless `options` say otherwise."""
        defaults: dict[str, Any] = {
            **({"host": self.host, "port": self.port} if tcp else {"socket": self.client_socket}),
            "strict": True,
            "arena_bytes": 16 << 20,
            "timeout": DEFAULT_TIMEOUT,
            "connect_timeout": DEFAULT_TIMEOUT,
        }
        return connect(namespace=namespace, **defaults | options)

    @contextmanager
    def suspended(self) -> Iterator[None]:
        self.running.suspend()
        try:
            yield
        finally:
            if self.running.returncode is None:
                self.running.resume()
