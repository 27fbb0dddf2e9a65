"""The `akv-softcard` process of one drive."""

from __future__ import annotations

import asyncio
import os
import pwd
import stat
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from controlplane.base.addresses import HostPort
from controlplane.server.child import Child, Output
from controlplane.server.contents import read_label
from controlplane.server.drives import Drive, locate
from controlplane.server.errors import ServerError

_ALIASES = Path("/dev/akv")


class Card(Child):
    """Looks for its drive before every start.

    Args:
        drive: A formatted drive.
        endpoint: Address to listen on.
        records: The host's directory of card records.
        options: Further arguments of `akv-softcard serve`.
        user: The card's account, if it differs from this process's, which must then be root.
        output: Receives the card's log.
    """

    def __init__(
        self,
        drive: Drive,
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
        self._options = [f"--listen={endpoint}", *options]
        self._user = user

    async def _run_once(self) -> str:
        self.path = await asyncio.to_thread(locate, self.drive)
        if self._user is None:
            return await self._execute(self._command(self.path))
        with _lend(self.drive, self.path, self._user) as (alias, descriptor):
            return await self._execute(self._command(alias), self._user, [descriptor])

    def _command(self, path: Path) -> list[str]:
        return [*self.drive.card_command(path, self._records), *self._options]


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
        if read_label(alias) != drive.label:
            raise ServerError(f"{path} was replaced while its card was starting")
        os.chown(alias, user.pw_uid, user.pw_gid)
        yield alias, descriptor
    finally:
        alias.unlink(missing_ok=True)
        os.close(descriptor)
