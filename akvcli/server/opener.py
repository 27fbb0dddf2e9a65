"""The one process that stays root under `akv serve --user`. It finds and opens drives for the server.

Each card has a socket pair. A request is the name of a `DriveAccess` method and a sequence number, so the
server can choose no path, user or command. Only the answers are pickled, because the server trusts root.
"""

from __future__ import annotations

import asyncio
import os
import pickle
import pwd
import socket
import struct
import subprocess
import sys
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from akvcli.server.drive_access import DriveAccess, LocalDrives
from akvcli.server.drives import CardSpec, Location
from akvcli.server.errors import OpenerLostError, ServerError
from controlplane.base.logging import configure_logging
from controlplane.base.nvme import MAX_DRIVES_PER_CARD
from controlplane.base.tasks import cancel_and_wait

# The method's name, and the number that its answer repeats.
_REQUEST = struct.Struct("<8sQ")
_MAX_ANSWER_BYTES = 256 << 10
# A search reads gigabytes of each blank drive.
_CALL_SECONDS = 600.0


class RemoteDrives:
    """A `DriveAccess` that asks the opener. Its methods also raise OpenerLostError."""

    def __init__(self, channel: socket.socket) -> None:
        channel.setblocking(False)
        self._channel = channel
        self._sequence = 0

    async def locate(self) -> Location:
        location: Location = (await self._call(b"locate"))[0]
        return location

    async def open(self) -> dict[Path, int]:
        return dict(zip(*await self._call(b"open"), strict=True))

    async def removed(self) -> list[Path]:
        return list((await self._call(b"removed"))[0])

    async def appeared(self) -> Path | None:
        path: Path | None = (await self._call(b"appeared"))[0]
        return path

    def close(self) -> None:
        with suppress(OSError):  # The next call reports a lost opener.
            self._send(b"close")

    def _send(self, method: bytes) -> None:
        self._sequence += 1
        self._channel.send(_REQUEST.pack(method, self._sequence))

    async def _call(self, method: bytes) -> tuple[Any, list[int]]:
        try:
            self._send(method)
            async with asyncio.timeout(_CALL_SECONDS):
                result, descriptors = await self._receive()
        except (OSError, EOFError) as error:
            raise OpenerLostError(
                "the process that opens the drives has ended or hangs; start again"
            ) from error
        if isinstance(result, ServerError):
            raise result
        return result, descriptors

    async def _receive(self) -> tuple[Any, list[int]]:
        """Return the answer to the latest request, skipping those to cancelled calls."""
        while True:
            await _readable(self._channel)
            answer, descriptors, _, _ = socket.recv_fds(self._channel, _MAX_ANSWER_BYTES, MAX_DRIVES_PER_CARD)
            sequence, result = pickle.loads(answer)  # noqa: S301 - root wrote it
            if sequence == self._sequence:
                return result, descriptors
            _close_all(descriptors)


def start_opener(cards: Sequence[CardSpec], user: pwd.struct_passwd) -> list[DriveAccess]:
    """Start the opener, which ends with this process. Call it as root, before becoming `user`.

    Returns:
        The access to each card's drives, in the order of `cards`.
    """
    pairs = [socket.socketpair(type=socket.SOCK_SEQPACKET) for _ in cards]
    descriptors = [theirs.fileno() for _, theirs in pairs]
    process = subprocess.Popen(
        [sys.executable, "-m", __name__],
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        pass_fds=descriptors,
        cwd="/",  # `python -m` would import packages from the user's directory.
        start_new_session=True,  # It must outlast Ctrl-C, to take the drives back.
    )
    assert process.stdin is not None
    with process.stdin:
        pickle.dump((cards, descriptors, user), process.stdin)
    for _, theirs in pairs:
        theirs.close()
    return [RemoteDrives(ours) for ours, _ in pairs]


async def serve_card(channel: socket.socket, drives: DriveAccess) -> None:
    """Answer one card's requests until its socket closes or carries anything else, and revoke its drives."""
    methods: dict[bytes, Callable[[], Awaitable[object]]] = {
        b"locate": drives.locate,
        b"open": drives.open,
        b"removed": drives.removed,
        b"appeared": drives.appeared,
    }
    channel.setblocking(False)
    running: list[asyncio.Task[None]] = []
    with channel, suppress(OSError, struct.error, KeyError):
        while True:
            try:
                request = await asyncio.get_running_loop().sock_recv(channel, _REQUEST.size + 1)
            finally:
                await cancel_and_wait(*running)  # The server has given that call up.
            padded, sequence = _REQUEST.unpack(request)
            name = padded.rstrip(b"\0")
            if name == b"close":
                drives.close()
            else:
                running = [asyncio.create_task(_answer(channel, sequence, methods[name]))]
    drives.close()


async def _answer(channel: socket.socket, sequence: int, method: Callable[[], Awaitable[object]]) -> None:
    descriptors: list[int] = []
    try:
        result = await method()
    except (ServerError, OSError) as error:
        result = ServerError(str(error))
    if isinstance(result, dict):
        descriptors = list(result.values())
        result = list(result)
    try:
        socket.send_fds(channel, [pickle.dumps((sequence, result))], descriptors)
    finally:
        _close_all(descriptors)


async def _readable(channel: socket.socket) -> None:
    loop = asyncio.get_running_loop()
    ready = asyncio.Event()
    loop.add_reader(channel, ready.set)
    try:
        await ready.wait()
    finally:
        loop.remove_reader(channel)


def _close_all(descriptors: Collection[int]) -> None:
    for descriptor in descriptors:
        os.close(descriptor)


async def _main() -> None:
    cards, descriptors, user = pickle.load(sys.stdin.buffer)  # noqa: S301 - the server was still root
    configure_logging("akv", fmt="keyvalue", limit_repeats=True)
    drive_paths = [path for card in cards for path in card.paths]
    await asyncio.gather(
        *(
            serve_card(socket.socket(fileno=descriptor), LocalDrives(card, drive_paths, user))
            for card, descriptor in zip(cards, descriptors, strict=True)
        )
    )
    os._exit(0)  # A thread may wait for a hung file system.


if __name__ == "__main__":
    asyncio.run(_main())
