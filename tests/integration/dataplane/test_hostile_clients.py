"""Clients that try to stall the only worker, or to use up what the other tenant needs."""

from __future__ import annotations

import os
import resource
import signal
import socket
import struct
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path

import psutil
import pytest
from akv_client import ClientConfig
from akv_client._protocol import wire
from akv_client._protocol.handshake import Handshake
from akv_client.errors import RequestRefusedError

from tests.support.blocks import assert_round_trip
from tests.support.dataplane import Dataplane, TestCard
from tests.support.lingering import give_away, lingering_socket
from tests.support.procs import DEFAULT_TIMEOUT, mark_logs, wait_until

SECRETS = {"hostile": bytes([1] * 32), "victim": bytes([2] * 32)}
MAX_SESSIONS = 1024
REGISTER = wire.encode_frame(wire.REGISTER, 1, struct.pack("<QQ", 0, 4096), 1)
WARNING = "Client port is open without authentication"


@pytest.fixture(scope="module")
def dataplane(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Dataplane]:
    directory = tmp_path_factory.mktemp("gateway")
    secrets = directory / "secrets.yaml"
    secrets.touch(0o600)
    secrets.write_text("".join(f'{name}: "{secret.hex()}"\n' for name, secret in SECRETS.items()))
    with Dataplane(directory, namespace_secrets=str(secrets), thread_pool_size=1) as started:
        started.apply([TestCard("H0")])
        yield started


class Attacker(ExitStack):
    """Raw connections to a gateway, which stay open until the end of the test."""

    def __init__(self, dataplane: Dataplane) -> None:
        super().__init__()
        self._dataplane = dataplane

    def connect(self) -> socket.socket:
        connection = self.enter_context(socket.socket(socket.AF_UNIX))
        # A blocking connect() waits for room in the backlog.
        connection.setsockopt(
            socket.SOL_SOCKET, socket.SO_SNDTIMEO, struct.pack("ll", int(DEFAULT_TIMEOUT), 0)
        )
        connection.connect(str(self._dataplane.client_socket))
        connection.settimeout(DEFAULT_TIMEOUT)
        return connection

    def log_in(self) -> socket.socket:
        connection = self.connect()
        config = ClientConfig(namespace="hostile", secret=SECRETS["hostile"], arena_bytes=0)
        handshake = Handshake(config, os.urandom(32))
        for _ in range(2):
            connection.sendall(handshake.hello())
            handshake.receive(read_reply(connection))
        return connection


@pytest.fixture
def attacker(dataplane: Dataplane) -> Iterator[Attacker]:
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(limits[0], 2 * MAX_SESSIONS), limits[1]))
    with Attacker(dataplane) as started:
        yield started
    resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    dataplane.wait_counter("sessions", 0)


def read_reply(connection: socket.socket) -> wire.Reply:
    frame = connection.recv(4096)
    _, _, opcode, status, count, request_id, _, _ = wire.HEADER.unpack_from(frame)
    return wire.Reply(opcode, status, count, request_id, memoryview(frame)[wire.HEADER.size :])


def assert_victim_is_served(dataplane: Dataplane) -> None:
    with dataplane.client("victim", secret=SECRETS["victim"]) as victim:
        assert_round_trip(victim)


@pytest.mark.parametrize("logged_in", [False, True])
@pytest.mark.parametrize("way", ["region", "no request", "nested", "too many", "unread", "out of band"])
def test_a_lingering_socket_blocks_nobody(
    dataplane: Dataplane, attacker: Attacker, way: str, logged_in: bool
) -> None:
    """Threat model: a tenant cannot block a gateway worker by passing it a file descriptor."""
    descriptors = dataplane.descriptors()
    connection = attacker.log_in() if logged_in else attacker.connect()
    files = [lingering_socket(attacker) for _ in range(20 if way == "too many" else 1)]
    with dataplane.suspended():
        if way == "nested":
            outer, inner = socket.socketpair()
            with outer:
                give_away(outer, b"x", files)
            files = [inner]
        elif way == "unread":
            connection.sendall(bytes(wire.HEADER.size))  # ends the session
            with socket.socket() as harmless:
                give_away(connection, b"x", [harmless.dup() for _ in range(5)])
        if way == "out of band":
            give_away(connection, b"x", files, socket.MSG_OOB)
            connection.sendall(b"x")
        else:
            give_away(connection, b"x" if way == "no request" else REGISTER, files)
        connection.shutdown(socket.SHUT_WR)
    dataplane.wait_counter("sessions", 0)
    assert_victim_is_served(dataplane)
    process = Path(f"/proc/{dataplane.running.pid}")
    wait_until(lambda: dataplane.descriptors() <= descriptors and not closing(process), "the files to close")


def closing(process: Path) -> bool:
    with suppress(OSError):  # A thread has just exited.
        return any(name.read_text() == "akv-disposal\n" for name in process.glob("task/*/comm"))
    return True


def test_a_close_that_never_ends_delays_no_other(dataplane: Dataplane, attacker: Attacker) -> None:
    """The last close() of a pipe waits, uninterruptibly, for a splice() from it to a full socket.

    Threat model: a tenant cannot block a gateway worker by passing it a file descriptor.
    """
    reader, writer = os.pipe()
    sink, drain = socket.socketpair()
    os.write(writer, b"x")
    sink.setblocking(False)
    with suppress(BlockingIOError):
        while True:
            sink.send(bytes(65536))
    sink.setblocking(True)
    connection = attacker.log_in()
    with ThreadPoolExecutor(1) as pool, sink, drain:
        with dataplane.suspended():
            socket.send_fds(connection, [REGISTER], [writer])
            os.close(writer)
            thread = pool.submit(threading.get_native_id).result()
            pool.submit(os.splice, reader, sink.fileno(), 1).add_done_callback(lambda _: os.close(reader))
            wait_until(
                lambda: "sock" in Path(f"/proc/self/task/{thread}/wchan").read_text(), "splice() to wait"
            )
        assert read_reply(connection).opcode == wire.ERROR
        descriptors, other = dataplane.descriptors(), attacker.log_in()
        give_away(other, b"x", [lingering_socket(attacker)])
        other.close()
        assert_victim_is_served(dataplane)
        wait_until(lambda: dataplane.descriptors() <= descriptors, "the other session's files to close")


def test_connections_without_hello_keep_nobody_out(dataplane: Dataplane, attacker: Attacker) -> None:
    """Threat model: a tenant cannot exhaust the gateway's sessions, arena memory or heap."""
    for _ in range(MAX_SESSIONS + 50):
        attacker.connect()
    assert_victim_is_served(dataplane)


def test_a_tenant_cannot_take_every_session(dataplane: Dataplane, attacker: Attacker) -> None:
    """Threat model: a tenant cannot exhaust the gateway's sessions, arena memory or heap."""
    for _ in range(MAX_SESSIONS * 3 // 4):
        attacker.log_in()
    with pytest.raises(RequestRefusedError):
        attacker.log_in()
    assert_victim_is_served(dataplane)


def test_a_tenant_sees_only_its_own_counters(dataplane: Dataplane) -> None:
    """Threat model: a tenant cannot open another namespace, or read its counters."""
    assert_victim_is_served(dataplane)
    with dataplane.client("hostile", secret=SECRETS["hostile"]) as hostile:
        assert hostile.exists(["key"]) == [False]
        nonzero = {name: value for name, value in hostile.stats().items() if value}
        assert nonzero.pop("smallest_card_bytes") > 0
        assert nonzero == {"exists_keys": 1, "prompt_blocks": 1, "miss_lookup_absent": 1}


def test_a_report_cannot_wrap_a_counter(dataplane: Dataplane, attacker: Attacker) -> None:
    assert_victim_is_served(dataplane)
    before, connection = dataplane.counter("puts"), attacker.log_in()
    connection.sendall(wire.encode_frame(wire.REPORT, 0, struct.pack("<QQQ", 0, 2**64 - 1, 2**64 - 1)))
    wait_until(lambda: dataplane.counter("puts") > before, "the report to be counted")


def test_the_port_opens_only_if_it_is_configured(dataplane: Dataplane, tmp_path: Path) -> None:
    """Threat model: a tenant cannot use a TCP port that was not configured."""

    def listens(gateway: Dataplane) -> bool:
        connections = psutil.Process(gateway.running.pid).net_connections("tcp")
        return any(connection.status == psutil.CONN_LISTEN for connection in connections)

    def warned(gateway: Dataplane) -> bool:
        return any(event.get("event") == WARNING for event in gateway.running.events())

    assert (listens(dataplane), warned(dataplane)) == (True, False)
    gateway = Dataplane(tmp_path)
    with gateway:
        assert (listens(gateway), warned(gateway)) == (True, True)
    del gateway.settings["port"]
    with gateway, gateway.client() as client:
        assert (listens(gateway), warned(gateway), client.connected) == (False, False, True)


def test_a_lingering_socket_in_the_backlog_does_not_delay_the_drain(tmp_path: Path) -> None:
    with Dataplane(tmp_path) as dataplane, Attacker(dataplane) as attacker:
        # Without a free descriptor the gateway leaves the connection in the backlog.
        mark = mark_logs()
        resource.prlimit(dataplane.running.pid, resource.RLIMIT_NOFILE, (3, 3))
        with dataplane.suspended():
            give_away(attacker.connect(), b"x", [lingering_socket(attacker)])
        dataplane.running.wait_event("accept_paused", after=mark)
        os.kill(dataplane.running.pid, signal.SIGTERM)
        assert dataplane.running.wait_event("Stopped", after=mark)["clean"]
        dataplane.running.wait_exit()
