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
from controlplane.server.drives import Drive, locate

_PRIVATE_NODES = Path("/dev/akv")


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
        with self._grant_access() as path:
            command = self.drive.card_command(path, self._records)
            return await self._execute([*command, *self._options], self._user)

    @contextmanager
    def _grant_access(self) -> Iterator[Path]:
        """Yield a path at which the card's user can open the drive."""
        user = self._user
        if user is None:
            yield self.path
        elif self.drive.is_device:
            with _private_node(self.path, user) as node:
                yield node
        else:
            os.chown(self.path, user.pw_uid, user.pw_gid, follow_symlinks=False)
            yield self.path


@contextmanager
def _private_node(device: Path, user: pwd.struct_passwd) -> Iterator[Path]:
    """Make a second device node. udev resets the owner of the first, and group `disk` opens all drives."""
    _PRIVATE_NODES.mkdir(exist_ok=True)
    node = _PRIVATE_NODES / device.resolve().name
    node.unlink(missing_ok=True)
    os.mknod(node, stat.S_IFBLK | 0o600, device.stat().st_rdev)
    try:
        os.chown(node, user.pw_uid, user.pw_gid)
        yield node
    finally:
        node.unlink(missing_ok=True)
