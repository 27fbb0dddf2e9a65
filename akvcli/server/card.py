"""The `akv-softcard` process of one card."""

from __future__ import annotations

import asyncio
import json
import math
import os
import shutil
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from akvcli.local.process import find_program
from akvcli.server.child import POLL_SECONDS, Child, Output
from akvcli.server.drive_access import DriveAccess
from akvcli.server.drives import CardSpec, Location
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
_STATS_SECONDS = 5.0
_MAX_STATS_BYTES = 1 << 20


@dataclass(frozen=True, slots=True)
class CardHost:
    """Settings that apply to all cards of one server.

    Attributes:
        records: The host's directory of card records.
        drive_wait: Seconds for which a card waits for a drive.
    """

    records: Path
    drive_wait: int = DEFAULT_DRIVE_WAIT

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
        drives: Finds and opens its drives.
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
        drives: DriveAccess,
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
        self._drives = drives
        self._stand_in = StandInRecord(host.records, spec.id, spec.serial, spec.nqn)
        self._options = [f"--state-dir={host.records}", f"--drive-wait-s={host.drive_wait}", *options]
        self._options += [f"--listen={address_text(address)}" for address in addresses]
        self._aliases = host.records / spec.serial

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
            try:
                with self._aliased(await self._drives.open()) as descriptors:
                    # A card is silent while it reads its index, and a restart would only begin that again.
                    reason = await until_first(
                        self._serve(descriptors), self._wait_hung(math.inf), self._watch_drives()
                    )
            except _DrivesChangedError as change:
                log.warning("Restarting a card", name=self.name, reason=str(change))
            else:
                return "it dropped a failed or slow drive" if '"drive_dropped"' in reason else reason
            finally:
                self._drives.close()

    async def _find_drives(self) -> None:
        """Set `location`, once it has a drive to serve from. Raises ServerError if none comes in time."""
        deadline = Deadline(self._host.drive_wait)
        try:
            while True:
                self.location = await self._drives.locate()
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

    async def _serve(self, descriptors: Mapping[Path, int]) -> str:
        paths = [self._alias(path) if path in descriptors else path for path in self.location.present]
        absent = [f"--absent-drive={drive.name}" for drive in self.location.absent]
        command = [*self.spec.command(paths), *self._options, *absent]
        return self.without_aliases(await self._execute(command, list(descriptors.values())))

    async def _watch_drives(self) -> str:
        """Raise once a drive that the card needs has gone, or appears where the card does not look."""
        while True:
            await asyncio.sleep(POLL_SECONDS)
            for path in await self._drives.removed():
                self._alias(path).unlink(missing_ok=True)
                stats = await self.stats()
                in_use = [Path(drive["path"]) for drive in stats["drives"]] if stats else self.location.needed
                if path in in_use:
                    raise _DrivesChangedError(f"{path} was removed")
            with suppress(CardCliError, ServerError, OSError):  # The next poll tries again.
                listed = (await self._host.list_cards()).get(self.serial)
                misses_a_drive = listed is not None and listed.drive_error is not None
                if misses_a_drive and (found := await self._drives.appeared()):
                    raise _DrivesChangedError(f"{found} has appeared")

    def _alias(self, path: Path) -> Path:
        """The alias ends in the drive's path, so that a cluster's alarms identify the drive too."""
        return self._aliases / os.path.normpath(path).lstrip("/")

    @contextmanager
    def _aliased(self, descriptors: Mapping[Path, int]) -> Iterator[Mapping[Path, int]]:
        """Give each descriptor a path, for a card that inherits it. Closes them at the end."""
        try:
            shutil.rmtree(self._aliases, ignore_errors=True)
            for path, descriptor in descriptors.items():
                self._alias(path).parent.mkdir(parents=True, exist_ok=True)
                self._alias(path).symlink_to(f"/proc/self/fd/{descriptor}")
            yield descriptors
        finally:
            shutil.rmtree(self._aliases, ignore_errors=True)
            for descriptor in descriptors.values():
                os.close(descriptor)


def address_text(address: CardPath) -> str:
    """Return an address as `akv-softcard serve --listen` takes it."""
    scheme = "rdma://" if address.transport == "rdma" else ""
    return f"{scheme}{bracketed(address.traddr)}:{address.trsvcid}"
