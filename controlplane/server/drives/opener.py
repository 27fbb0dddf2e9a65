"""The opener: the only process that stays root under `akv serve --user`, to find and open the drives.

Each card has a socket pair. A request contains only a `Request` code and a sequence number, so the
unprivileged server cannot choose a path, user or command. Only responses are pickled: the server trusts the
opener, but the opener does not trust the server.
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
from controlplane.model.nvme import MAX_DRIVES_PER_CARD
from controlplane.server.drives.access import DriveAccess, LocalDrives, OpenDrives, Request
from controlplane.server.drives.plan import CardSpec
from controlplane.server.errors import OpenerLostError, ServerError

_MESSAGE = struct.Struct("<BQ")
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
            raise OpenerLostError(
                "the process that opens the drives has exited or hangs; restart `akv serve`"
            ) from error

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


def start_opener(cards: Sequence[CardSpec], user: pwd.struct_passwd) -> list[DriveAccess]:
    """Start the opener, which exits when this process does. The caller must still be root.

    Returns:
        One `DriveAccess` per card, in the order of `cards`.
    """
    pairs = [socket.socketpair(type=socket.SOCK_SEQPACKET) for _ in cards]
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
        pickle.dump((cards, descriptors, user), process.stdin)
    for _, theirs in pairs:
        theirs.close()
    return [RemoteDrives(ours) for ours, _ in pairs]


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
    cards, descriptors, user = pickle.load(sys.stdin.buffer)  # noqa: S301 - the server wrote this as root
    configure_logging("akv-opener", limit_repeats=True)  # The server relays these lines.
    channels = [socket.socket(fileno=descriptor) for descriptor in descriptors]
    await asyncio.gather(*map(serve_card, channels, [LocalDrives(card, cards, user) for card in cards]))
    os._exit(0)  # A normal exit would join threads that may be blocked on a hung file system.


if __name__ == "__main__":
    asyncio.run(_main())
