"""A relay without any secret that records and alters a test host's traffic to other hosts' cards."""

from __future__ import annotations

import os
import socket
import struct
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Self

from akv_client import Client, Status

from tests.hosts import NetHost
from tests.support.blocks import MIB
from tests.support.nvme_wire import ICREQ, ICRESP
from tests.support.procs import wait_until

_CARD_PORT = 4420
_SO_ORIGINAL_DST = 80
# The relay marks its own connections, so that they are not redirected again.
_MARK = 1
_REDIRECT = """
table ip relay {
  chain output {
    type nat hook output priority -100;
    oifname eth0 tcp dport %(card_port)d meta mark != %(mark)d dnat to %(address)s:%(port)d
  }
}
"""
_TLS_HANDSHAKE = b"\x16\x03"
_IC_HEADER = struct.Struct("<BxBxI")
_PLAIN_REQUEST = _IC_HEADER.pack(ICREQ, 128, 128)
_PLAIN_RESPONSE = _IC_HEADER.pack(ICRESP, 128, 128) + struct.pack("<4xI112x", MIB)
# The polynomial of CRC-32C. Flipping these bits changes no digest or checksum, so only TLS can notice it.
_FLIPPED_BITS = (0x105EC76F1).to_bytes(5, "little")
# Only a message with a value is longer than this, so altering values does not prevent new connections.
_FLIPPED_OFFSET = 5000
_VALUE_SIZES = (7000, 10 * MIB)
_SAMPLE_BYTES = 32
_SAMPLES = 16
_POLL_SECONDS = 0.1


class Fault(Enum):
    """The relay's action on the traffic."""

    ALTER_STORES = auto()
    ALTER_READS = auto()
    ALTER_HANDSHAKE = auto()
    CLOSE_HANDSHAKE = auto()
    # The relay discards the gateway's first message, and responds as a card that speaks plain NVMe/TCP.
    STRIP_HANDSHAKE = auto()


@dataclass
class Connection:
    """A relayed connection, with the bytes that each side has sent."""

    gateway: socket.socket
    card: socket.socket
    stores: bytearray = field(default_factory=bytearray)
    reads: bytearray = field(default_factory=bytearray)
    # A message is what one side sends before the other side responds.
    sender: socket.socket | None = None
    message_bytes: int = 0

    def shut_down(self) -> None:
        for side in (self.gateway, self.card):
            with suppress(OSError):
                side.shutdown(socket.SHUT_RDWR)


class Relay:
    """Context manager that relays the IPv4 connections that `host` opens to port 4420 of other hosts.

    Attributes:
        alterations: The number of times that the relay has applied a fault.
    """

    def __init__(self, host: NetHost) -> None:
        self.connections: list[Connection] = []
        self.alterations = 0
        self._host = host
        self._fault: Fault | None = None
        self._lock = threading.Lock()
        self._acceptor = threading.Thread(target=self._accept, daemon=True)
        self._copiers: list[threading.Thread] = []

    def __enter__(self) -> Self:
        with self._host.entered():
            self._listener = socket.create_server((self._host.address, 0))
            self._acceptor.start()
        address, port = self._listener.getsockname()
        self._host.nft(_REDIRECT % {"card_port": _CARD_PORT, "mark": _MARK, "address": address, "port": port})
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._host.nft("delete table ip relay")
        self._listener.shutdown(socket.SHUT_RDWR)
        self._acceptor.join()
        self._listener.close()
        self.disconnect()
        for copier in self._copiers:
            copier.join()
        for connection in self.connections:
            connection.gateway.close()
            connection.card.close()

    @contextmanager
    def injecting(self, fault: Fault) -> Iterator[None]:
        self._fault = fault
        try:
            yield
        finally:
            self._fault = None

    def disconnect(self) -> None:
        """End all connections, so that the gateway must start new handshakes."""
        for connection in self.connections:
            connection.shut_down()

    def saw_stored(self, value: bytes) -> bool:
        """Return True if a part of the value was readable on its way to a card."""
        return any(_has_part(connection.stores, value) for connection in self.connections)

    def saw_read(self, value: bytes) -> bool:
        """Return True if a part of the value was readable on its way from a card."""
        return any(_has_part(connection.reads, value) for connection in self.connections)

    def saw_plain_tcp(self) -> bool:
        """Return True if the gateway began a connection without TLS, or changed to plain NVMe/TCP later."""
        sent = (connection.stores for connection in self.connections if connection.stores)
        return any(not data.startswith(_TLS_HANDSHAKE) or _PLAIN_REQUEST in data for data in sent)

    def _accept(self) -> None:
        while True:
            try:
                gateway, _ = self._listener.accept()
            except OSError:
                return
            connection = Connection(gateway, socket.socket())
            self.connections.append(connection)
            try:
                self._connect(connection)
            except OSError:
                connection.shut_down()

    def _connect(self, connection: Connection) -> None:
        original = connection.gateway.getsockopt(socket.SOL_IP, _SO_ORIGINAL_DST, 16)
        connection.card.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, _MARK)
        connection.card.connect((socket.inet_ntoa(original[4:8]), _CARD_PORT))
        for source in (connection.gateway, connection.card):
            source.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._copiers.append(threading.Thread(target=self._copy, args=(connection, source), daemon=True))
            self._copiers[-1].start()

    def _copy(self, connection: Connection, source: socket.socket) -> None:
        is_gateway = source is connection.gateway
        target = connection.card if is_gateway else connection.gateway
        recording = connection.stores if is_gateway else connection.reads
        with suppress(OSError):
            while data := bytearray(source.recv(MIB)):
                starts_handshake = is_gateway and not recording
                recording += data
                if starts_handshake:
                    self._alter_handshake(connection, data)
                self._alter_value(connection, source, data)
                target.sendall(data)
        connection.shut_down()

    def _alter_handshake(self, connection: Connection, data: bytearray) -> None:
        match self._fault:
            case Fault.ALTER_HANDSHAKE:
                data[-1] ^= 1
            case Fault.CLOSE_HANDSHAKE:
                connection.shut_down()
            case Fault.STRIP_HANDSHAKE:
                data.clear()
                connection.gateway.sendall(_PLAIN_RESPONSE)
            case _:
                return
        with self._lock:
            self.alterations += 1

    def _alter_value(self, connection: Connection, source: socket.socket, data: bytearray) -> None:
        with self._lock:
            if connection.sender is not source:
                connection.sender = source
                connection.message_bytes = 0
            start = _FLIPPED_OFFSET - connection.message_bytes
            connection.message_bytes += len(data)
            if self._fault != (Fault.ALTER_STORES if source is connection.gateway else Fault.ALTER_READS):
                return
            for position, bits in enumerate(_FLIPPED_BITS, start):
                if 0 <= position < len(data):
                    data[position] ^= bits
            if 0 <= start < len(data):
                self.alterations += 1


def _has_part(recording: bytearray, value: bytes) -> bool:
    starts = range(0, len(value) - _SAMPLE_BYTES, len(value) // _SAMPLES)
    return any(value[start : start + _SAMPLE_BYTES] in recording for start in starts)


def assert_blocks_are_protected(relay: Relay, client: Client) -> None:
    """Assert that the relay can neither read nor forge blocks. The client's gateway must have no own card."""
    for size in _VALUE_SIZES:
        stored = _Block(client, size)
        stored.wait_stored()
        stored.wait_hit()

        altered = _Block(client, size)
        for fault, attempt in ((Fault.ALTER_STORES, altered.store), (Fault.ALTER_READS, stored.hits)):
            with relay.injecting(fault):
                _assert_fails_when_altered(relay, attempt)
            stored.wait_hit()
        assert not altered.hits()
        altered.wait_stored()
        altered.wait_hit()

        for block in (stored, altered):
            assert not relay.saw_stored(block.value)
            assert not relay.saw_read(block.value)
    assert sum(len(connection.stores) for connection in relay.connections) > 2 * sum(_VALUE_SIZES)
    assert sum(len(connection.reads) for connection in relay.connections) > 2 * sum(_VALUE_SIZES)
    assert not relay.saw_plain_tcp()


def assert_blocks_are_exposed(relay: Relay, client: Client) -> None:
    """Assert that the relay can read and forge blocks, as a control for `assert_blocks_are_protected`."""
    for size in _VALUE_SIZES:
        block = _Block(client, size)
        block.wait_stored()
        block.wait_hit()
        assert relay.saw_stored(block.value)
        assert relay.saw_read(block.value)
        with relay.injecting(Fault.ALTER_READS):
            is_right = wait_until(block.read, "a hit", every=_POLL_SECONDS) == block.value
        assert not is_right
    assert relay.saw_plain_tcp()


def _assert_fails_when_altered(relay: Relay, attempt: Callable[[], bool]) -> None:
    """Repeat a request until it reaches the relay. Each attempt must fail."""
    before = relay.alterations

    def was_altered() -> bool:
        assert not attempt()
        return relay.alterations > before

    wait_until(was_altered, "the relay to alter a value", every=_POLL_SECONDS)


class _Block:
    """A random block."""

    def __init__(self, client: Client, size: int) -> None:
        self._client = client
        self._key = os.urandom(32)
        self.value = os.urandom(size)

    def store(self) -> bool:
        return self._client.put([self._key], [self.value]) == [Status.OK]

    def read(self) -> bytearray | None:
        buffer = bytearray(len(self.value))
        [result] = self._client.get([self._key], [buffer])
        return buffer if result.status == Status.OK else None

    def hits(self) -> bool:
        """Return True for a hit, which must have the right bytes."""
        value = self.read()
        is_right = value is None or value == self.value
        assert is_right, "wrong block"
        return value is not None

    def wait_stored(self) -> None:
        wait_until(self.store, "a successful store", every=_POLL_SECONDS)

    def wait_hit(self) -> None:
        wait_until(self.hits, "a hit", every=_POLL_SECONDS)
