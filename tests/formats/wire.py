"""The frames between a client and a gateway."""

from __future__ import annotations

import os
import socket
import struct
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from akv_client import Client, LoadMiss, connect
from akv_client._protocol import wire

from tests.formats.recording import Format, Recording, constant, declarations, load
from tests.support.dataplane import Dataplane, TestCard
from tests.support.gateway_proxy import GatewayProxy, patch_frame, read_frame
from tests.support.paths import REPO_ROOT
from tests.support.procs import DEFAULT_TIMEOUT, wait_until

HEADER = "integration/core/wire_format.hpp"
_A, _B, _C, _D = (bytes([byte]) * 32 for byte in b"abcd")


def _use_every_request(client: Client, wait_for: Callable[[int], object]) -> None:
    client.announce({"llama": {"dtype": "5d41402a", "weights": "7d793037"}})
    wait_for(wire.ANNOUNCE)
    client.put([_A], [b"first"])
    client.put([_B], [b"second"], [_A], trailing=True)
    client.get([_A, _C, _B], [bytearray(16), bytearray(16), bytearray(2)])
    client.exists([_A, _C, _B])
    client.match_prefix([_A, _B])
    client.anchor([_C])
    client.anchor([_C, _D], extend=True)
    client.put([_A[::-1] + b"!"], [b"anchored"], anchor=_D)
    client.exists([_A], anchor=_D)
    client.count_misses(LoadMiss.FAILED, 3)
    wait_for(wire.REPORT)
    client.delete([_A, _C])
    client.stats()
    client.clear_namespace()
    client.exists([_B])


def _use_a_tenant(client: Client, wait_for: Callable[[int], object]) -> None:
    _use_every_request(client.for_tenant("acme"), wait_for)


def _use_a_region(client: Client, _: Callable[[int], object]) -> None:
    region = client.allocate(1 << 20)
    wait_until(lambda: client.stats()["regions_registered"], "the registration")
    client.put([_A], [region.view[4096:8192]])
    client.get([_A], [region.view[8193:16384]])


def _use_the_memory_tier(client: Client, _: Callable[[int], object]) -> None:
    # The value is not looked up, because it enters the tier only if a page happens to be ready.
    client.submit_put([_A], [b"first"], memory_only=True).result()
    client.exists([_B, _C])


# The client's calls and options, by namespace.
_SESSIONS = {
    "inline": (_use_every_request, {"arena_bytes": 0}),
    "arena": (_use_every_request, {"arena_bytes": 1 << 20}),
    "tenant": (_use_a_tenant, {"arena_bytes": 0}),
    "region": (_use_a_region, {"arena_bytes": 0}),
    "memory": (_use_the_memory_tier, {"arena_bytes": 0, "immutable_values": True}),
}


def _normalised(frame: bytes) -> str:
    """Blank what differs between two runs, or between two releases with the same wire version."""
    opcode, count, timeout_ms = wire.HEADER.unpack_from(frame)[2::2]
    body = bytearray(frame[wire.HEADER.size :])
    if opcode == wire.HELLO:
        body[6:8] = bytes(2)  # release
        body[16:48] = bytes(32)  # client_nonce
    elif opcode == wire.HELLO | wire.REPLY:
        body[40:48] = bytes(8)  # session_id
    elif opcode == wire.PUT | wire.REPLY:
        body[4 * count :] = bytes(len(body) - 4 * count)  # the bitmap, which depends on the ready pages
    elif opcode == wire.STATS | wire.REPLY:
        del body[1:-1]
    return patch_frame(frame, bytes(body), request_id=1, timeout_ms=60_000 if timeout_ms else 0).hex()


@contextmanager
def gateway(directory: Path) -> Iterator[Dataplane]:
    with Dataplane(
        directory, thread_pool_size=1, max_value_size=1 << 20, memory_tier_size=16 << 20
    ) as dataplane:
        dataplane.apply([TestCard("W0")])
        yield dataplane


def _record_session(dataplane: Dataplane, namespace: str) -> list[str]:
    calls, options = _SESSIONS[namespace]
    with (
        GatewayProxy(dataplane.directory / f"{namespace}.sock", dataplane.client_socket) as proxy,
        connect(proxy.path, namespace=namespace, strict=True, timeout=60, **options) as client,
    ):
        calls(client, lambda opcode: wait_until(lambda: proxy.frames(opcode), f"opcode {opcode}"))
        frames = [(opcode, _normalised(frame)) for opcode, frame in proxy.transcript]
    polls = {wire.STATS, wire.STATS | wire.REPLY} if calls is _use_a_region else set()
    return [frame for opcode, frame in frames if opcode not in polls]


def replay(dataplane: Dataplane, frames: Sequence[str]) -> list[str]:
    """Send the requests among `frames`, and return `frames` with the replies that the gateway gives now."""
    seen = []
    with socket.socket(socket.AF_UNIX) as connection, tempfile.TemporaryFile(dir="/dev/shm") as region:
        connection.settimeout(DEFAULT_TIMEOUT)
        connection.connect(str(dataplane.client_socket))
        for frame in map(bytes.fromhex, frames):
            opcode = wire.HEADER.unpack_from(frame)[2]
            if opcode & wire.REPLY:
                _, reply, fds = read_frame(connection)
                for fd in fds:
                    os.close(fd)
                seen.append(_normalised(reply))
                continue
            if opcode == wire.REGISTER:
                region.truncate(sum(struct.unpack_from("<QQ", frame, wire.HEADER.size)))
            socket.send_fds(connection, [frame], [region.fileno()] if opcode == wire.REGISTER else [])
            seen.append(frame.hex())
    return seen


def macs() -> object:
    """Return the proofs of HELLO, which other tests compare with those of the client and the gateway."""
    return load(REPO_ROOT / "tests/vectors/protocol.json")["macs"]


def _record(directory: Path) -> Recording:
    with gateway(directory) as dataplane:
        sessions = {namespace: _record_session(dataplane, namespace) for namespace in _SESSIONS}
    return {"exact": {"declarations": declarations(HEADER), "sessions": sessions, "macs": macs()}}


FORMAT = Format("wire", constant(HEADER, "kVersion"), f"kVersion in {HEADER}", _record)
