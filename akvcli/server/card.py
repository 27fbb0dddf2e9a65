"""The `akv-softcard` process of one drive."""

from __future__ import annotations

import asyncio
import json
import math
import os
import pwd
import stat
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from akvcli.server.child import POLL_SECONDS, Child, Output
from akvcli.server.contents import holds_card
from akvcli.server.drives import Drive, locate
from akvcli.server.errors import ServerError
from controlplane.base.addresses import HostPort
from controlplane.base.tasks import until_first

_ALIASES = Path("/dev/akv")
_STATS_SECONDS = 5.0
_MAX_STATS_BYTES = 1 << 20


class Card(Child):
    """Looks for its drive before every start, and is restarted if it hangs or the drive is removed.

    Args:
        drive: A formatted drive.
        card_id: The name of its record.
        endpoint: Address to listen on.
        records: The host's directory of card records.
        options: Further arguments of `akv-softcard serve`.
        user: The card's account, if it differs from this process's, which must then be root.
        output: Receives the card's log.
    """

    def __init__(
        self,
        drive: Drive,
        card_id: str,
        endpoint: HostPort,
        records: Path,
        options: Sequence[str],
        user: pwd.struct_passwd | None,
        output: Output,
    ) -> None:
        self.serial = drive.label.serial
        super().__init__(f"card {self.serial}", output)
        self.drive = drive
        self.path = drive.path
        self.endpoint = endpoint
        self._records = records
        self._options = [f"--id={card_id}", f"--listen={endpoint}", *options]
        self._user = user

    async def stats(self) -> dict[str, Any] | None:
        """Return the card's counters (docs/reference/softcard.md), or None if it does not answer."""
        try:
            async with asyncio.timeout(_STATS_SECONDS):
                reader, writer = await self._connect_control()
                with closing(writer):
                    writer.write(b"stats\n")
                    return dict(json.loads(await reader.readline()))
        except (OSError, ValueError):
            return None

    async def _connect_control(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        # The directory's own path may be too long for a socket address.
        directory = os.open(self._records, os.O_PATH)
        try:
            path = f"/proc/self/fd/{directory}/{self.serial}.card.sock"
            return await asyncio.open_unix_connection(path, limit=_MAX_STATS_BYTES)
        finally:
            os.close(directory)

    async def is_live(self) -> bool:
        return await self.stats() is not None

    async def _run_once(self) -> str:
        self.path = await asyncio.to_thread(locate, self.drive)
        # A card is silent while it reads its index, and a restart would only begin that again.
        return await until_first(self._serve(), self._wait_hung(math.inf), _wait_removed(self.path))

    async def _serve(self) -> str:
        if self._user is None:
            return await self._execute(self._command(self.path))
        with _lend(self.drive, self.path, self._user) as (alias, descriptor):
            return await self._execute(self._command(alias), self._user, [descriptor])

    def _command(self, path: Path) -> list[str]:
        return [*self.drive.card_command(path, self._records), *self._options]


async def _wait_removed(path: Path) -> str:
    """Return the reason once the file is deleted, or the kernel has removed the device's node."""
    descriptor = os.open(path, os.O_PATH)
    try:
        while (await asyncio.to_thread(os.fstat, descriptor)).st_nlink:  # noqa: ASYNC110 - there is no event
            await asyncio.sleep(POLL_SECONDS)
    finally:
        os.close(descriptor)
    return f"{path} was removed"


@contextmanager
def _lend(drive: Drive, path: Path, user: pwd.struct_passwd) -> Iterator[tuple[Path, int]]:
    """Yield a path at which `user` can open the drive, and a descriptor that its process must inherit."""
    _ALIASES.mkdir(exist_ok=True)
    alias = _ALIASES / f"{drive.label.serial}-{path.resolve().name}"
    alias.unlink(missing_ok=True)
    descriptor = os.open(path, os.O_PATH)
    try:
        if drive.is_device:
            # udev would reset the owner of the original node, and the group `disk` opens every drive.
            os.mknod(alias, stat.S_IFBLK | 0o600, os.fstat(descriptor).st_rdev)
        else:
            # The directories above the file may be closed to the user.
            alias.symlink_to(f"/proc/self/fd/{descriptor}")
        if not holds_card(alias, drive.label.serial):
            raise ServerError(f"{path} was replaced while its card was starting")
        os.chown(alias, user.pw_uid, user.pw_gid)
        yield alias, descriptor
    finally:
        alias.unlink(missing_ok=True)
        os.close(descriptor)
