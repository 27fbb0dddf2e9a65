"""Impostors that get help from a real card, by forwarding a gateway's connections to it."""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, asynccontextmanager, suppress
from itertools import count
from pathlib import Path

import psutil
import pytest

from tests.support.dataplane import Dataplane, TestCard
from tests.support.procs import DEFAULT_TIMEOUT, mark_logs, wait_until
from tests.support.softcard import Card, card_cli, new_secret_file

NOBODY = 65534
# A command capsule with Connect: the PDU's header, the command and its data.
CONNECT_PDU_BYTES = 8 + 64 + 1024
QID = slice(8 + 42, 8 + 44)
CNTLID = slice(8 + 64 + 16, 8 + 64 + 18)


@asynccontextmanager
async def relay(
    choose: Callable[[int], Card], rewrite: Callable[[bytes], bytes] = bytes
) -> AsyncIterator[int]:
    """Forward the nth connection to `choose(n)`, with `rewrite` applied to requests. Yields the port."""
    numbers = count()

    async def copy(
        reader: asyncio.StreamReader, writer: asyncio.StreamWriter, change: Callable[[bytes], bytes]
    ) -> None:
        with suppress(ConnectionError):
            while data := await reader.read(1 << 16):
                writer.write(change(data))
        writer.close()

    async def forward(from_host: asyncio.StreamReader, to_host: asyncio.StreamWriter) -> None:
        from_card, to_card = await asyncio.open_connection(*choose(next(numbers)).address)
        await asyncio.gather(copy(from_host, to_card, rewrite), copy(from_card, to_host, bytes))

    server = await asyncio.start_server(forward, "127.0.0.1", 0)
    try:
        yield server.sockets[0].getsockname()[1]
    finally:
        server.close()


def as_admin_connect(data: bytes) -> bytes:
    """Turn an I/O queue's Connect into an admin queue's, which a card accepts without a controller."""
    if len(data) != CONNECT_PDU_BYTES:
        return data
    changed = bytearray(data)
    changed[QID] = bytes(2)
    changed[CNTLID] = b"\xff\xff"
    return bytes(changed)


def wait_refusal(directory: Path, secret: Path, port: int, backend: str) -> None:
    settings = {"storage_backend": backend, "dhchap_secret_file": str(secret), "thread_pool_size": 1}
    with Dataplane(directory, None, **settings) as dataplane:
        dataplane.apply([TestCard("L0P0", port=port)], wait_active=False)
        wait_until(lambda: dataplane.card("L0P0").fault == "auth-failed", "the refusal")
        assert not dataplane.card("L0P0").active


async def test_another_card_with_the_secret_cannot_vouch_for_an_impostor(
    tmp_path: Path, backend: str
) -> None:
    """Threat model: a local user cannot relay the authentication handshake to another card, or to the same
    card after it restarts on its port.
    """
    secret = new_secret_file(tmp_path)
    with Card(tmp_path, "127.0.0.1", serial="L0P1", extra=["--dhchap-secret-file", str(secret)]) as other:
        mark = mark_logs()
        async with relay(lambda _: other, lambda data: data.replace(b":l0p0", b":l0p1")) as port:
            await asyncio.to_thread(wait_refusal, tmp_path, secret, port, backend)
        other.wait_event("authentication_failed", after=mark)


async def test_an_io_queue_needs_a_proof_of_its_own(tmp_path: Path, backend: str) -> None:
    """The real card answers for the admin queue, and the impostor accepts the I/O queue's Connect.

    Threat model: a local user cannot impersonate a card on the card's port. This applies to every NVMe queue,
    and to a gateway that runs from its saved slot plan.
    """
    secret = new_secret_file(tmp_path)
    with (
        Card(tmp_path / "real", "127.0.0.1", extra=["--dhchap-secret-file", str(secret)]) as real,
        Card(tmp_path / "impostor", "127.0.0.1") as impostor,
    ):
        async with relay(lambda number: impostor if number % 2 else real, as_admin_connect) as port:
            await asyncio.to_thread(wait_refusal, tmp_path, secret, port, backend)


def start_at(tmp_path: Path, port: int) -> str:
    """Start a card that must fail, and return its error."""
    identity = ("--id=xdp1", "--serial=L0P1", "--nqn=nqn.2024-01.io.akv.test:l0p1", "--capacity=1M")
    refused = card_cli("serve", *identity, f"--state-dir={tmp_path}", f"--listen=127.0.0.1:{port}")
    assert refused.returncode != 0
    return refused.stderr


@pytest.mark.root
@pytest.mark.parametrize("state", ["bound", "connected"])
@pytest.mark.parametrize(("family", "bound"), [(socket.AF_INET, "127.0.0.1"), (socket.AF_INET6, "::")])
def test_a_card_does_not_start_while_another_user_has_a_socket_on_its_port(
    tmp_path: Path, family: socket.AddressFamily, bound: str, state: str
) -> None:
    """A socket that is only bound could later catch a gateway's connection, by a simultaneous open.

    Threat model: a local user cannot relay the authentication handshake to another card, or to the same card
    after it restarts on its port.
    """
    with socket.socket(family) as held, socket.create_server(("127.0.0.1", 0)) as peer:
        os.fchown(held.fileno(), NOBODY, NOBODY)
        for option in (socket.SO_REUSEADDR, socket.SO_REUSEPORT):
            held.setsockopt(socket.SOL_SOCKET, option, 1)
        held.bind((bound, 0))
        port = held.getsockname()[1]
        if state == "connected":
            held.connect(("::ffff:127.0.0.1" if bound == "::" else bound, peer.getsockname()[1]))
        assert "in use" in start_at(tmp_path, port)
    with Card(tmp_path, "127.0.0.1", port=port) as card:
        assert card.address[1] == port


def test_a_card_shares_its_port_with_no_other_card_and_takes_it_again_at_once(tmp_path: Path) -> None:
    with ExitStack() as stack:
        with Card(tmp_path, "127.0.0.1") as card:
            port = card.address[1]
            assert "in use" in start_at(tmp_path, port)
            stack.enter_context(socket.create_connection(card.address, DEFAULT_TIMEOUT))
        local_ends = [entry.laddr for entry in psutil.net_connections("tcp4")]
        assert ("127.0.0.1", port) not in local_ends
        with Card(tmp_path, "127.0.0.1", port=port) as card:
            assert card.address[1] == port
