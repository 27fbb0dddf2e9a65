"""Framing and the handshake, checked against the byte-exact vectors that the gateway's tests also use."""

import contextlib
import json
import socket
import struct
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from akv_client import (
    AuthenticationError,
    Client,
    ClientConfig,
    ClientError,
    IncompatibleReleaseError,
    ProtocolError,
    Status,
)
from akv_client._protocol import wire
from akv_client._protocol.handshake import Handshake, session_mac
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.support.gateway_proxy import patch_frame, read_frame
from tests.support.paths import REPO_ROOT
from tests.support.procs import DEFAULT_TIMEOUT, wait_until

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


@contextlib.contextmanager
def scripted_gateway() -> Iterator[tuple[Client, socket.socket]]:
    """Yield a connected client and the gateway's end of its socket."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(DEFAULT_TIMEOUT)
        host, port = listener.getsockname()
        config = ClientConfig(namespace="default", host=host, port=port, timeout=DEFAULT_TIMEOUT, strict=True)
        with Client(config) as client, listener.accept()[0] as gateway:
            gateway.settimeout(DEFAULT_TIMEOUT)
            gateway.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            read_frame(gateway)
            gateway.sendall(bytes.fromhex(STEPS["inline", "hello"]["expect"]))
            wait_until(lambda: client.connected, "the session")
            yield client, gateway


def request_id(frame: bytes) -> int:
    return int(wire.HEADER.unpack_from(frame)[5])


def replay(step: str, call: Callable[[Client], Any]) -> Any:
    """Compare the call's request with the vector, send the vector's reply, and return the call's result."""
    expected, reply = (bytes.fromhex(STEPS["inline", step][direction]) for direction in ("send", "expect"))
    with ThreadPoolExecutor(1) as pool, scripted_gateway() as (client, gateway):
        result = pool.submit(call, client)
        _, request, _ = read_frame(gateway)
        assert patch_frame(request, request_id=request_id(expected), timeout_ms=0) == expected
        gateway.sendall(patch_frame(reply, request_id=request_id(request)))
        return result.result()


def test_transfer_vectors() -> None:
    body = bytes(vector("put", "send").body)
    (first, length), (second, _) = struct.iter_unpack("<32s8xI4x", body[:96])
    prefix, values = body[96:128], [body[128 : 128 + length], body[128 + length :]]
    assert replay("put", lambda client: client.put([first, second], values, [prefix])) == [Status.OK] * 2

    buffers = {
        key: bytearray(size) for key, size in struct.iter_unpack("<32s8xI4x", vector("get", "send").body)
    }
    replies = replay("get", lambda client: client.get(list(buffers), list(buffers.values())))
    results = dict(zip(buffers, replies, strict=True))
    assert [bytes(buffers[key][: results[key].length]) for key in (first, second)] == values


@pytest.mark.parametrize(
    ("step", "method", "result"),
    [
        ("exists", "exists", [True, False, True]),
        ("longest prefix", "match_prefix", 1),
        ("delete", "delete", [True, True]),
    ],
)
def test_key_vectors(step: str, method: str, result: object) -> None:
    keys = [key for (key,) in struct.iter_unpack("32s", vector(step, "send").body)]
    assert replay(step, lambda client: getattr(client, method)(keys)) == result


def test_hello_vectors(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("akv_client._protocol.handshake.RELEASE", "0.1.0")
    assert tcp_handshake().hello()[wire.HEADER.size :] == bytes(HELLO.body)
    for mac in VECTORS["macs"]:
        secret, nonces = (
            bytes.fromhex(mac["secret"]),
            bytes.fromhex(mac["client_nonce"] + mac["server_nonce"]),
        )
        assert (
            session_mac(mac["label"].encode(), secret, nonces, mac["namespace"].encode()).hex() == mac["mac"]
        )


def test_gateway_of_an_earlier_wire_version_is_named() -> None:
    # The words of the gateways that predate the first release.
    text = b"this gateway speaks version 1; the client offers 2 to 2"
    refusal = wire.Reply(wire.ERROR, wire.UNSUPPORTED, 0, 0, memoryview(text))
    with pytest.raises(IncompatibleReleaseError, match=r"akv-client .*speaks version 1.*compatibility\.md"):
        tcp_handshake().receive(refusal)


@pytest.mark.parametrize("has_reply", [True, False])
def test_unsupported_opcode_is_blamed_on_the_release_of_the_gateway(has_reply: bool) -> None:
    with scripted_gateway() as (client, gateway):
        if has_reply:
            client.submit_exists([b"key"])
        else:
            client.announce({"model": {"dtype": "0a1b2c3d"}})
        opcode, request, _ = read_frame(gateway)
        text = f"unsupported opcode {opcode}".encode()
        gateway.sendall(patch_frame(request, text, opcode=wire.ERROR, status=wire.UNSUPPORTED, count=0))
        client.submit_exists([b"key"])  # An idle client does not read.
        error = wait_until(lambda: client.last_error, "the error")
    assert isinstance(error, IncompatibleReleaseError)
    assert "upgrade the gateway" in str(error)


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
    [(0, 1), (4, 2), (8, 4096), (20, 0), (24, 0), (28, 100), (32, 0), (36, 0), (80, 0)],
    ids=["version", "features", "arena", "batch", "credits", "frame", "value", "entries", "trailing bytes"],
)
def test_impossible_hello_reply_is_rejected(offset: int, value: int) -> None:
    with pytest.raises(ProtocolError):
        tcp_handshake().receive(patched_welcome(offset, struct.pack("<I", value)))


def test_frame_limit_that_could_overflow_a_request_length_is_rejected() -> None:
    with pytest.raises(ProtocolError):
        tcp_handshake().receive(patched_welcome(28, struct.pack("<II", 2**32 - 1, 2**32 - 2**20)))


@settings(deadline=None)
@given(st.integers(0, 10), st.integers(0, 80), st.binary(max_size=40))
def test_arbitrary_hello_reply_raises_only_client_errors(status: int, offset: int, data: bytes) -> None:
    with contextlib.suppress(ClientError):
        tcp_handshake().receive(patched_welcome(offset, data)._replace(status=status))


@settings(deadline=None, max_examples=20)
@given(
    st.lists(st.sampled_from([1, 500, 65_482, 65_496, 65_497, 200_000]), max_size=6),
    st.integers(500, 65_000),
)
def test_frames_are_reassembled_from_arbitrary_chunks(sizes: list[int], chunk: int) -> None:
    values = [bytes([index + 1]) * size for index, size in enumerate(sizes)]
    buffers, stream = list(map(bytearray, sizes)), b""
    with scripted_gateway() as (client, gateway):
        requests = [client.submit_get(["key"], [buffer]) for buffer in buffers]
        for value in values:
            body = struct.pack("<II", Status.OK, len(value)) + value
            stream += patch_frame(read_frame(gateway)[1], body, opcode=wire.GET | wire.REPLY)
        for start in range(0, len(stream), chunk):
            gateway.sendall(stream[start : start + chunk])
        assert [request.result() for request in requests] == [[(Status.OK, size)] for size in sizes]
    assert list(map(bytes, buffers)) == values
