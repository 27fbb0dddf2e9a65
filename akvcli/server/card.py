"""The `akv-softcard` process of one card."""

from __future__ import annotations

import asyncio
import json
import math
import os
import pwd
import shutil
import stat
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager, closing, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from akvcli.local.process import find_program
from akvcli.server.child import POLL_SECONDS, Child, Output
from akvcli.server.contents import Label, read_label
from akvcli.server.drives import CardSpec, Location, create_file, locate
from akvcli.server.errors import ServerError
from akvcli.server.records import StandInRecord
from controlplane.base.addresses import bracketed
from controlplane.base.backoff import Deadline
from controlplane.base.card_cli import CardCli, CardCliError, ListedCard
from controlplane.base.logging import get_logger
from controlplane.base.nvme import CardPath
from controlplane.base.tasks import until_first

log = get_logger("server")

DEFAULT_DRIVE_WAIT = 60
_ALIASES = Path("/dev/akv")
# Only root can enter it. No serial starts with a dot.
_NODES = _ALIASES / ".nodes"
_STATS_SECONDS = 5.0
_MAX_STATS_BYTES = 1 << 20


@dataclass(frozen=True, slots=True)
class CardHost:
    """Settings that apply to all cards of one server.

    Attributes:
        records: The host's directory of card records.
        user: The cards' account, if it differs from this process's, which must then be root.
        drive_wait: Seconds for which a card waits for a drive.
        drive_paths: The remembered paths of all cards.
    """

    records: Path
    user: pwd.struct_passwd | None = None
    drive_wait: int = DEFAULT_DRIVE_WAIT
    drive_paths: Sequence[Path] = ()

    async def list_cards(self) -> dict[str, ListedCard]:
        """Return the cards' records by serial. Raises CardCliError."""
        command = [find_program("akv-softcard"), "list", "--json", f"--state-dir={self.records}"]
        return {card.serial: card for card in await CardCli(command).list_cards()}


class _DrivesChangedError(Exception):
    """The card must start again with other paths. That is no failure of its process."""


class Card(Child):
    """Looks for its drives before every start, and is restarted if it hangs, or one that it needs moves.

    Args:
        spec: The remembered card.
        addresses: Where it listens.
        options: Further arguments of `akv-softcard serve`.
        host: What it shares with the other cards.
        output: Receives the card's log.

    Attributes:
        location: Where its drives were at the latest start.
        searching: Set to the reasons while none of its drives is there, so that no process can wait for them.
    """

    def __init__(
        self,
        spec: CardSpec,
        addresses: Sequence[CardPath],
        options: Sequence[str],
        host: CardHost,
        output: Output,
    ) -> None:
        super().__init__(f"card {spec.serial}", output)
        self.spec = spec
        self.serial = spec.serial
        self.addresses = addresses
        self.location = Location({}, {}, [], dict.fromkeys(spec.drives, "it is being looked for"))
        self.searching: str | None = None
        self._host = host
        card_id = f"xdp{spec.number}"
        self._stand_in = StandInRecord(host.records, card_id, spec.serial, spec.nqn, host.user)
        self._options = [f"--id={card_id}", f"--drive-wait-s={host.drive_wait}", *options]
        self._options += [f"--listen={address_text(address)}" for address in addresses]
        self._aliases = _ALIASES / spec.serial

    def without_aliases(self, text: str) -> str:
        """Return a message of the card with the real paths of its drives."""
        return text.replace(str(self._aliases), "")

    async def stats(self) -> dict[str, Any] | None:
        """Return the card's counters (docs/reference/softcard.md), or None if it does not answer."""
        try:
            async with asyncio.timeout(_STATS_SECONDS):
                reader, writer = await self._connect_control()
                with closing(writer):
                    writer.write(b"stats\n")
                    return dict(json.loads(self.without_aliases((await reader.readline()).decode())))
        except (OSError, ValueError):
            return None

    async def _connect_control(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        # The directory's own path may be too long for a socket address.
        directory = os.open(self._host.records, os.O_PATH)
        try:
            path = f"/proc/self/fd/{directory}/{self.serial}.card.sock"
            return await asyncio.open_unix_connection(path, limit=_MAX_STATS_BYTES)
        finally:
            os.close(directory)

    async def is_live(self) -> bool:
        return await self.stats() is not None

    async def _run_once(self) -> str:
        while True:
            await self._find_drives()
            drives: dict[Path, Label | None] = {**self.location.members, **self.location.dropped}
            for path in self.location.blank:
                create_file(path)
                drives[path] = None
            try:
                # A card is silent while it reads its index, and a restart would only begin that again.
                reason = await until_first(
                    self._serve(drives),
                    self._wait_hung(math.inf),
                    self._watch_removals(list(drives)),
                    self._watch_arrivals(list(drives)),
                )
            except _DrivesChangedError as change:
                log.warning("Restarting a card", name=self.name, reason=str(change))
            else:
                return "it dropped a failed or slow drive" if '"drive_dropped"' in reason else reason

    async def _find_drives(self) -> None:
        """Set `location`, once it has a drive to serve from. Raises ServerError if none comes in time."""
        deadline = Deadline(self._host.drive_wait)
        try:
            while True:
                self.location = await locate(self.spec, self._host.drive_paths)
                if self.location.needed:
                    self._stand_in.release()
                    return
                self.searching = "; ".join(self.location.absent.values())
                with suppress(OSError):  # The search matters more than its report.
                    self._stand_in.publish(self.searching)
                if deadline.expired:
                    raise ServerError(self.searching)
                await asyncio.sleep(POLL_SECONDS)
        finally:
            self.searching = None

    async def _serve(self, drives: Mapping[Path, Label | None]) -> str:
        options = [*self._options, *(f"--absent-drive={drive.name}" for drive in self.location.absent)]
        records = self._host.records
        if self._host.user is None:
            return await self._execute([*self.spec.command(drives, records), *options])
        async with self._lend(drives, self._host.user) as descriptors:
            command = [*self.spec.command(map(self._alias, drives), records), *options]
            return self.without_aliases(await self._execute(command, self._host.user, descriptors))

    async def _watch_removals(self, drives: Sequence[Path]) -> str:
        """Raise once a file that the card needs has gone, or the kernel has removed such a device's node."""
        targets = dict(zip(drives, map(os.path.realpath, drives), strict=True))
        inodes = {path: _inode(target) for path, target in targets.items()}
        while True:
            await asyncio.sleep(POLL_SECONDS)
            for path, target in list(targets.items()):
                if await asyncio.to_thread(_inode, target) == inodes[path]:
                    continue
                stats = await self.stats()
                in_use = [Path(drive["path"]) for drive in stats["drives"]] if stats else self.location.needed
                if path in in_use:
                    raise _DrivesChangedError(f"{path} was removed")
                del targets[path]
                if self._host.user is not None:  # The next device to get its number may hold other data.
                    self._alias(path).unlink(missing_ok=True)

    async def _watch_arrivals(self, drives: Sequence[Path]) -> str:
        """While the card misses a drive, raise once that appears where the card does not look."""
        while True:
            await asyncio.sleep(POLL_SECONDS)
            with suppress(CardCliError):
                listed = (await self._host.list_cards()).get(self.serial)
                if listed is None or listed.drive_error is None:
                    continue
                for path in (await locate(self.spec, self._host.drive_paths, held=drives)).needed:
                    if path not in drives:
                        raise _DrivesChangedError(f"{path} has appeared")

    def _alias(self, path: Path) -> Path:
        """The alias ends in the drive's path, so that a cluster's alarms identify the drive too."""
        return self._aliases / os.path.normpath(path).lstrip("/")

    @asynccontextmanager
    async def _lend(
        self, drives: Mapping[Path, Label | None], user: pwd.struct_passwd
    ) -> AsyncIterator[list[int]]:
        """Let `user` open the drives by their aliases. Yields descriptors that its process must inherit."""
        shutil.rmtree(self._aliases, ignore_errors=True)
        with ExitStack() as cleanup:
            cleanup.callback(shutil.rmtree, self._aliases, ignore_errors=True)
            descriptors = []
            for path, label in drives.items():
                descriptor = os.open(path, os.O_PATH)
                cleanup.callback(os.close, descriptor)
                descriptors.append(descriptor)
                if await read_label(path) != label or not _is_at(descriptor, path):
                    raise ServerError(f"{path} was replaced while its card was starting")
                alias = self._alias(path)
                _create_alias(alias, descriptor)
                os.chown(alias, user.pw_uid, user.pw_gid)
            yield descriptors


def address_text(address: CardPath) -> str:
    """Return an address as `akv-softcard serve --listen` takes it."""
    scheme = "rdma://" if address.transport == "rdma" else ""
    return f"{scheme}{bracketed(address.traddr)}:{address.trsvcid}"


def _create_alias(alias: Path, descriptor: int) -> None:
    alias.parent.mkdir(parents=True, exist_ok=True)
    status = os.fstat(descriptor)
    if stat.S_ISBLK(status.st_mode):
        # udev would reset the owner of the original node, and the group `disk` opens every drive.
        alias.hardlink_to(_lasting_node(status.st_rdev))
    else:
        # The directories above the file may be closed to the user.
        alias.symlink_to(f"/proc/self/fd/{descriptor}")


def _lasting_node(device: int) -> Path:
    """Return a node of the device that stays until the next boot, whichever card uses it.

    The locks that protect a gateway's reads belong to the inode, and a restarted card must find them.
    """
    _NODES.mkdir(mode=0o700, exist_ok=True)
    node = _NODES / f"{os.major(device)}:{os.minor(device)}"
    with suppress(FileExistsError):
        os.mknod(node, stat.S_IFBLK, device)
    node.chmod(0o600)
    return node


def _is_at(descriptor: int, path: Path) -> bool:
    return os.path.samestat(os.fstat(descriptor), path.stat())


def _inode(path: str) -> tuple[int, int] | None:
    try:
        status = os.stat(path)
    except OSError:
        return None
    return status.st_dev, status.st_ino
