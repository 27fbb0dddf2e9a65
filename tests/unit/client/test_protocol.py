"""Framing and the handshake, checked against the byte-exact vectors that the gateway's tests also use."""

import contextlib
import json
import socket
import struct
import uuid
from typing import Any

import pytest
from akv_client import (
    AuthenticationError,
    ClientConfig,
    ClientError,
    ProtocolError,
    RequestRefusedError,
    Status,
)
from akv_client._memory.quarantine import Quarantine
from akv_client._protocol import wire
from akv_client._protocol.handshake import Handshake, session_mac
from akv_client._transport.connection import Connection
from akv_client._transport.diagnostics import Diagnostics
from akv_client._transport.operations import Delete, Exists, MatchPrefix, Operation, SessionContext
from akv_client._transport.transfers import Get, Put
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.support.paths import REPO_ROOT

VECTORS = json.loads((REPO_ROOT / "tests/vectors/protocol.json").read_text())
STEPS = {(group["name"], step["name"]): step for group in VECTORS["conversations"] for step in group["steps"]}


def vector(step: str, direction: str, conversation: str = "inline") -> wire.Reply:
    frame = bytes.fromhex(STEPS[conversation, step][direction])
    _, _, opcode, status, count, request_id, _, _ = wire.HEADER.unpack_from(frame)
    return wire.Reply(opcode, status, count, request_id, memoryview(frame)[wire.HEADER.size :])


HELLO, WELCOME = vector("hello", "send"), vector("hello", "expect")
CLIENT_NONCE = bytes(HELLO.body[16:48])


def tcp_handshake(secret: bytes | None = None) -> Handshake:
    return Handshake(ClientConfig(namespace="default", host="localhost", secret=secret), CLIENT_NONCE)


def patched_welcome(offset: int, data: bytes) -> wire.Reply:
    body = bytearray(WELCOME.body)
    body[offset : offset + len(data)] = data
    return WELCOME._replace(body=memoryview(body))


def replay(step: str, operation: Operation[Any]) -> Any:
    """Compare the operation's request with the vector, feed it the vector's reply, and return its result."""
    limits = tcp_handshake().receive(WELCOME)
    assert limits is not None
    context, expected = SessionContext(limits, None, Quarantine(), Diagnostics()), vector(step, "send")
    frame = operation.next_frame(context, limits.max_batch)
    assert frame is not None
    request = wire.encode_frame(
        operation.opcode,
        expected.request_id,
        frame.body + (frame.inline_values or b""),
        frame.stop,
        operation.request_status,
        prefix_count=frame.prefix_count,
    )
    assert request.hex() == STEPS["inline", step]["send"]
    operation.decode(context, frame, vector(step, "expect").body)
    return operation.result


def test_transfer_vectors() -> None:
    body = bytes(vector("put", "send").body)
    (first, length), (second, _) = struct.iter_unpack("<32s8xI4x", body[:96])
    prefix, values = body[96:128], [body[128 : 128 + length], body[128 + length :]]
    assert replay("put", Put([first, second], values, [prefix], 1)) == [Status.OK] * 2

    buffers = {
        key: bytearray(size) for key, size in struct.iter_unpack("<32s8xI4x", vector("get", "send").body)
    }
    results = dict(zip(buffers, replay("get", Get(buffers, buffers.values(), 1)), strict=True))
    assert [bytes(buffers[key][: results[key].length]) for key in (first, second)] == values


@pytest.mark.parametrize(
    ("step", "operation", "result"),
    [
        ("exists", Exists, [True, False, True]),
        ("longest prefix", MatchPrefix, 1),
        ("delete", Delete, [True, True]),
    ],
)
def test_key_vectors(step: str, operation: type[Operation[Any]], result: object) -> None:
    keys = [key for (key,) in struct.iter_unpack("32s", vector(step, "send").body)]
    assert replay(step, operation(keys, 1)) == result


def test_hello_vectors() -> None:
    assert tcp_handshake().hello()[wire.HEADER.size :] == bytes(HELLO.body)
    with pytest.raises(RequestRefusedError, match="UNSUPPORTED"):
        tcp_handshake().receive(vector("hello", "expect", "unsupported version"))
    for mac in VECTORS["macs"]:
        secret, nonces = (
            bytes.fromhex(mac["secret"]),
            bytes.fromhex(mac["client_nonce"] + mac["server_nonce"]),
        )
        assert (
            session_mac(mac["label"].encode(), secret, nonces, mac["namespace"].encode()).hex() == mac["mac"]
        )


def test_gateway_must_prove_the_secret() -> None:
    secret, server_nonce = b"s" * 32, b"n" * 32
    handshake = tcp_handshake(secret)
    challenge = WELCOME._replace(status=wire.AUTH_REQUIRED, body=memoryview(server_nonce))
    assert handshake.receive(challenge) is None
    reflected, proof = (
        session_mac(label, secret, CLIENT_NONCE + server_nonce, b"default")
        for label in (b"akv-hello-1", b"akv-welcome-1")
    )
    assert reflected in handshake.hello()
    with pytest.raises(ProtocolError):
        handshake.receive(challenge)
    with pytest.raises(AuthenticationError):
        handshake.receive(patched_welcome(48, reflected))
    assert handshake.receive(patched_welcome(48, proof))


@pytest.mark.parametrize(
    ("offset", "value"),
    [(0, 2), (4, 2), (8, 4096), (20, 0), (24, 0), (28, 100), (32, 0), (36, 0), (80, 0)],
    ids=["version", "features", "arena", "batch", "credits", "frame", "value", "entries", "trailing bytes"],
)
def test_impossible_hello_reply_is_rejected(offset: int, value: int) -> None:
    with pytest.raises(ProtocolError):
        tcp_handshake().receive(patched_welcome(offset, struct.pack("<I", value)))


@settings(deadline=None)
@given(st.integers(0, 10), st.integers(0, 80), st.binary(max_size=40))
def test_arbitrary_hello_reply_raises_only_client_errors(status: int, offset: int, data: bytes) -> None:
    with contextlib.suppress(ClientError):
        tcp_handshake().receive(patched_welcome(offset, data)._replace(status=status))


@settings(deadline=None, max_examples=40)
@given(
    st.lists(st.sampled_from([0, 1, 500, 65_490, 65_504, 65_505, 200_000]), max_size=6),
    st.integers(500, 65_000),
)
def test_frames_are_reassembled_from_arbitrary_chunks(sizes: list[int], chunk: int) -> None:
    bodies = [bytes([index]) * size for index, size in enumerate(sizes)]
    stream = b"".join(wire.encode_frame(wire.GET, 1, body) for body in bodies)
    address = f"\0{uuid.uuid4()}"
    received: list[bytes] = []
    with (
        socket.create_server(address, family=socket.AF_UNIX) as listener,
        contextlib.closing(Connection(address)) as connection,
        listener.accept()[0] as peer,
    ):
        connection.finish_handshake(max_body=200_000)
        for start in range(0, len(stream), chunk):
            peer.sendall(stream[start : start + chunk])
            for _ in range(4):  # A chunk can span several receive buffers.
                received += (bytes(reply.body) for reply in connection.receive())
    assert received == bodies
