"""The opener: the only process that stays root under `akv serve --user`, to find and open the drives.

Each card has a socket pair, and the unused drives have another. A request contains only a `Request` code and
a sequence number, or else a watermark, so the unprivileged server cannot choose a path, user or command. Only
responses are pickled: the server trusts the opener, but the opener does not trust the server.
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
from collections.abc import Sequence
from contextlib import closing, suppress

from controlplane.base.logging import configure_logging
from controlplane.base.tasks import cancel_and_wait
from controlplane.base.threads import run_loop
from controlplane.model.nvme import MAX_DRIVES_PER_CARD
from controlplane.server.drives.access import DriveAccess, LocalDrives, OpenDrives, Request
from controlplane.server.drives.plan import CardSpec
from controlplane.server.drives.unused import MARK_SECONDS, MarkDrives, UnusedDrives
from controlplane.server.errors import OpenerLostError, ServerError

_MESSAGE = struct.Struct("<BQ")
_WATERMARK = struct.Struct("<Q")
_LOST_TEXT = "the process that opens the drives has exited or hangs; restart `akv serve`"
_MAX_ANSWER_BYTES = 256 << 10
# The timeout is long because finding the drives includes scanning gigabytes of each blank drive for data.
_CALL_SECONDS = 600.0


class RemoteDrives:
    """A `DriveAccess` that forwards requests to the opener. Calls may also raise OpenerLostError."""

    def __init__(self, channel: socket.socket) -> None:
        channel.setblocking(False)
        self._channel = channel
        self._sequence = 0

    async def __call__(self, request: Request) -> OpenDrives:
        self._sequence += 1
        try:
            self._channel.send(_MESSAGE.pack(request, self._sequence))
            async with asyncio.timeout(_CALL_SECONDS):
                return await self._receive()
        except (OSError, EOFError) as error:
            raise OpenerLostError(_LOST_TEXT) from error

    async def _receive(self) -> OpenDrives:
        """Return the response to the latest request, and discard the responses to cancelled requests."""
        while True:
            await _readable(self._channel)
            answer, descriptors, _, _ = socket.recv_fds(self._channel, _MAX_ANSWER_BYTES, MAX_DRIVES_PER_CARD)
            sequence, result = pickle.loads(answer)  # noqa: S301 - the sender is root
            if sequence != self._sequence:
                OpenDrives(descriptors=descriptors).close()
            elif isinstance(result, ServerError):
                raise result
            else:
                return OpenDrives(result.ids, descriptors, result.absent)


class RemoteUnusedDrives:
    """A `MarkDrives` that forwards requests to the opener."""

    def __init__(self, channel: socket.socket, unused: UnusedDrives) -> None:
        channel.setblocking(False)
        self._channel = channel
        self._paths = list(unused.ids)

    async def __call__(self, watermark: int) -> dict[str, str]:
        with suppress(OSError, EOFError):
            self._channel.send(_WATERMARK.pack(watermark))
            # The response to a cancelled request may come first.
            async with asyncio.timeout(2 * MARK_SECONDS):
                while True:
                    answer = await asyncio.get_running_loop().sock_recv(self._channel, _MAX_ANSWER_BYTES)
                    marked, reasons = pickle.loads(answer)  # noqa: S301 - the sender is root
                    if marked == watermark:
                        return dict(reasons)
        return dict.fromkeys(map(str, self._paths), _LOST_TEXT)


def start_opener(
    cards: Sequence[CardSpec], unused: UnusedDrives, user: pwd.struct_passwd
) -> tuple[list[DriveAccess], MarkDrives]:
    """Start the opener, which exits when this process does. The caller must still be root.

    Returns:
        One `DriveAccess` per card, in the order of `cards`, and the access to `unused`.
    """
    pairs = [socket.socketpair(type=socket.SOCK_SEQPACKET) for _ in (*cards, unused)]
    descriptors = [theirs.fileno() for _, theirs in pairs]
    process = subprocess.Popen(
        [sys.executable, "-m", __name__],
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        pass_fds=descriptors,
        cwd="/",  # `python -m` would otherwise import packages from the working directory.
        start_new_session=True,  # The opener must survive Ctrl-C to revoke the user's access to the drives.
    )
    assert process.stdin is not None
    with process.stdin:
        pickle.dump((cards, unused, descriptors, user), process.stdin)
    for _, theirs in pairs:
        theirs.close()
    *of_cards, of_unused = (ours for ours, _ in pairs)
    return list(map(RemoteDrives, of_cards)), RemoteUnusedDrives(of_unused, unused)


async def serve_card(channel: socket.socket, drives: DriveAccess) -> None:
    """Handle one card's requests until EOF or an invalid message, and then revoke access to the drives."""
    channel.setblocking(False)
    running: list[asyncio.Task[None]] = []
    with channel, suppress(OSError, struct.error, ValueError):
        while True:
            try:
                message = await asyncio.get_running_loop().sock_recv(channel, _MESSAGE.size + 1)
            finally:
                # A new message or EOF means that the server no longer waits for the previous request.
                await cancel_and_wait(*running)
            number, sequence = _MESSAGE.unpack(message)
            running = [asyncio.create_task(_answer(channel, drives, Request(number), sequence))]
    await drives(Request.CLOSE)


async def _serve_unused(channel: socket.socket, unused: UnusedDrives) -> None:
    """Mark the unused drives on request, until EOF or an invalid message."""
    channel.setblocking(False)
    with channel, suppress(OSError, struct.error):
        while True:
            message = await asyncio.get_running_loop().sock_recv(channel, _WATERMARK.size + 1)
            [watermark] = _WATERMARK.unpack(message)
            channel.send(pickle.dumps((watermark, await unused(watermark))))


async def _answer(channel: socket.socket, drives: DriveAccess, request: Request, sequence: int) -> None:
    try:
        with closing(await drives(request)) as result:
            socket.send_fds(channel, [pickle.dumps((sequence, result))], result.descriptors)
    except (ServerError, OSError) as error:
        failure = error if isinstance(error, ServerError) else ServerError(str(error))
        channel.send(pickle.dumps((sequence, failure)))


async def _readable(channel: socket.socket) -> None:
    loop = asyncio.get_running_loop()
    ready = asyncio.Event()
    loop.add_reader(channel, ready.set)
    try:
        await ready.wait()
    finally:
        loop.remove_reader(channel)


async def _main() -> None:
    cards, unused, descriptors, user = pickle.load(sys.stdin.buffer)  # noqa: S301 - root wrote this
    configure_logging("akv-opener", limit_repeats=True)  # The server relays these lines.
    *of_cards, of_unused = (socket.socket(fileno=descriptor) for descriptor in descriptors)
    drives = [LocalDrives(card, cards, user) for card in cards]
    await asyncio.gather(*map(serve_card, of_cards, drives), _serve_unused(of_unused, unused))
    os._exit(0)  # A normal exit would join threads that may be blocked on a hung file system.


if __name__ == "__main__":
    run_loop(_main())
