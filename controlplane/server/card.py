"""The `akv-softcard` process of one card."""

from __future__ import annotations

import asyncio
import json
import math
import os
import re
import subprocess
from collections.abc import Collection, Iterable, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Literal

from controlplane.base.addresses import bracketed
from controlplane.base.bounded_command import CommandError, run_bounded
from controlplane.base.files import file_version
from controlplane.base.logging import get_logger
from controlplane.base.programs import find_program
from controlplane.base.reserved_port import ReservedPort
from controlplane.base.supervision import POLL_SECONDS
from controlplane.base.tasks import until_first
from controlplane.health.card_cli import MAX_OUTPUT_BYTES, CardCli, ListedCard
from controlplane.health.card_metrics import CardCollector, CardReader
from controlplane.model.nvme import CardPath, DriveWarning
from controlplane.server.child import Child
from controlplane.server.drives.access import DriveAccess, DrivesChangedError, OpenDrives, Request
from controlplane.server.drives.plan import CardSpec
from controlplane.server.errors import OpenerLostError

log = get_logger("server")

SOFTCARD_COMMAND_SECONDS = 120.0
DEFAULT_DRIVE_WAIT = 300
_COMMAND_SECONDS = 5.0
# Matches the serials that `akv serve` generates. The card records may also include manually started cards.
_OWN_SERIAL = re.compile("AKV[0-9A-F]{12}")


class CardHost:
    """Lists the host's cards, and sends them requests.

    Attributes:
        records: The `--state-dir` in which each of the host's cards records its identity and state.
        card_exits: How often a card's process has ended, which changes its state but not its record.
    """

    def __init__(self, records: Path) -> None:
        self.records = records
        self.card_exits = 0
        self._reader = CardReader(CardCli(self._command("list", "--json")), max_age=math.inf)
        self._listing_lock = asyncio.Lock()
        self._listed_version: object = None

    def _command(self, name: str, *arguments: str) -> list[str]:
        return [find_program("akv-softcard"), name, f"--state-dir={self.records}", *arguments]

    async def listing(self) -> CardCollector:
        """Return the cards' records. A process lists them only if a record has changed, or a card has ended.

        A card that waits for a drive or loads its index has a record, but no control socket yet.
        """
        async with self._listing_lock:
            version = (self.card_exits, await asyncio.to_thread(self._record_versions))
            reading = await self._reader.read(refresh=version != self._listed_version)
            self._listed_version = None if reading.error else version
            return CardCollector(reading, self._reader.failures)

    def _record_versions(self) -> dict[Path, object]:
        return {path: file_version(path) for path in self.records.glob("*.card.json")}

    async def ask(self, serial: str, request: str) -> dict[str, Any]:
        """Send a request to a card's control socket (softcard/cli/control.hpp), and return the response.

        Raises:
            OSError, ValueError: The card does not answer in time, or its response is invalid.
        """
        async with asyncio.timeout(_COMMAND_SECONDS):
            # The directory's descriptor keeps the socket's path below the limit of 107 bytes.
            directory = os.open(self.records, os.O_PATH)
            try:
                path = f"/proc/self/fd/{directory}/{serial}.card.sock"
                reader, writer = await asyncio.open_unix_connection(path, limit=MAX_OUTPUT_BYTES)
            finally:
                os.close(directory)
            with closing(writer):
                writer.write(f"{request}\n".encode())
                return dict(json.loads(await reader.readline()))

    async def forget_other_cards(self, serials: Collection[str]) -> None:
        """Delete the record of each card that `akv serve` created and that is not in `serials`.

        The host would otherwise keep listing these former cards, and a cluster would keep slots for them.
        """
        for card in (await self.listing()).reading.cards:
            if card.serial not in serials and _OWN_SERIAL.fullmatch(card.serial):
                with suppress(CommandError):
                    await run_bounded(
                        self._command("forget", card.serial), _COMMAND_SECONDS, MAX_OUTPUT_BYTES
                    )


@dataclass(frozen=True, slots=True)
class DriveState:
    """The state of one drive.

    Attributes:
        name: The card's name for the drive. The name of an absent device includes its hardware identifier.
        path: The name without that identifier, unless another drive now has the path.
        in_use: A running card uses the drive.
    """

    name: str
    path: str
    warning: DriveWarning | None
    failed: bool
    in_use: bool

    @property
    def state(self) -> Literal["failed", "full", "slow", "unused", "in-use", "idle"]:
        if self.failed:
            return "failed"
        if self.warning:
            return self.warning.state
        return "in-use" if self.in_use else "idle"

    @property
    def text(self) -> str:
        if self.failed:
            return "the card waits for this drive"
        if self.warning:
            return self.warning.reason
        return "in use" if self.in_use else "idle"


class Card(Child):
    """A supervised `akv-softcard` process.

    This class opens the drives before every start. The card process itself waits for missing drives, formats
    blank drives and drops failed drives.

    Args:
        spec: The planned card.
        drives: Finds and opens the card's drives.
        listen_addresses: The card's listen addresses, which may be wildcards.
        options: Further arguments of `akv-softcard serve`.
        host: Lists and controls the cards.
        port: The reservation of the listen address, if the server chose its port.

    Attributes:
        addresses: The addresses at which programs on this host reach the card.
    """

    def __init__(
        self,
        spec: CardSpec,
        drives: DriveAccess,
        listen_addresses: Sequence[CardPath],
        options: Sequence[str],
        host: CardHost,
        *,
        port: ReservedPort | None = None,
    ) -> None:
        super().__init__(f"card {spec.serial}", port)
        self.spec = spec
        self.serial = spec.serial
        self._listen_addresses = listen_addresses
        self.addresses = self.addresses_at("127.0.0.1")
        self._host = host
        self._drives = drives
        self._drive_names = [str(drive.path) for drive in spec.drives]
        self._options = [f"--state-dir={host.records}", "--reuse-drives", *options]
        self._options += [f"--listen={address_text(address)}" for address in listen_addresses]

    def addresses_at(self, host: str) -> list[CardPath]:
        """Return the card's addresses for a caller that reaches this server at the IP address `host`."""
        return [
            replace(path, traddr=host) if ip_address(path.traddr).is_unspecified else path
            for path in self._listen_addresses
        ]

    async def stats(self) -> dict[str, Any] | None:
        """Return the card's counters, or None if the card does not answer."""
        with suppress(OSError, ValueError):
            stats = await self._host.ask(self.serial, "stats")
            self._record_answer()
            return stats
        return None

    async def is_live(self) -> bool:
        return await self.stats() is not None

    def drive_states(self, listed: ListedCard | None, stats: dict[str, Any] | None) -> list[DriveState]:
        """Return the state of each drive, given the card's entry in `CardHost.listing` and its `stats`."""
        in_use = {drive["path"] for drive in stats["drives"]} if stats else set()
        warnings = {warning.drive: warning for warning in listed.drive_warnings} if listed else {}
        if stats:  # The card cannot update its record if the record is on the full volume too.
            warnings = {name: warning for name, warning in warnings.items() if not warning.full}
            for drive in stats["drives"]:
                if "full" in drive:
                    warnings[drive["path"]] = DriveWarning(drive["path"], drive["full"], full=True)
        failed = listed.failed_drives if listed else ()
        return [
            DriveState(name, self._path_of(name), warnings.get(name), name in failed, name in in_use)
            for name in self._drive_names
        ]

    def _path_of(self, name: str) -> str:
        free_paths = {str(drive.path) for drive in self.spec.drives}.difference(self._drive_names)
        return next((path for path in free_paths if name.startswith(f"{path} (")), name)

    async def _run_once(self) -> str:
        while True:
            try:
                with closing(await self._drives(Request.OPEN)) as drives:
                    # There is no startup deadline. A card does not respond while it loads its index, and a
                    # restart would only repeat the load.
                    return await until_first(self._serve(drives), self._wait_hung(math.inf), self._watch())
            except DrivesChangedError as change:
                log.warning("Restarting a card", name=self.name, reason=str(change))
            finally:
                self._host.card_exits += 1
                with suppress(OpenerLostError):  # The next OPEN request raises this error again.
                    await self._drives(Request.CLOSE)

    async def _serve(self, drives: OpenDrives) -> str:
        self._drive_names = [*drives.ids, *drives.absent]
        command = [*_serve_command(self.spec, self._drive_names), *self._options]
        for (path, drive_id), descriptor in zip(drives.ids.items(), drives.descriptors, strict=True):
            command += ["--open-drive", path, str(descriptor), str(drive_id)]
        for name, reason in drives.absent.items():
            command += ["--absent-drive", name, reason]
        exited = await self._execute(command, drives.descriptors)
        if exited.last_line.event == "drive_dropped":
            return "the card dropped a failed drive, and starts empty"
        return exited.reason

    async def _watch(self) -> str:
        """Poll the drives, and raise DrivesChangedError if one is removed, is renamed or reappears."""
        while True:
            await asyncio.sleep(POLL_SECONDS)
            await self._drives(Request.CHECK)
            listed = (await self._host.listing()).reading.card(self.serial)
            if listed is not None and listed.drive_error is not None:
                # Do not search for the absent drives of a running card, because adding a drive back would
                # empty the card.
                is_running = listed.state == "running"
                await self._drives(Request.FIND_RENAMED if is_running else Request.FIND_ALL)


def min_memory(spec: CardSpec) -> int:
    """Return the bytes of memory that a card needs with its smallest index."""
    command = _serve_command(spec, (str(drive.path) for drive in spec.drives))
    return int(subprocess.check_output([*command, "--print-min-memory"], timeout=SOFTCARD_COMMAND_SECONDS))


def _serve_command(spec: CardSpec, drive_names: Iterable[str]) -> list[str]:
    command = [find_program("akv-softcard"), "serve", *(f"--file={name}" for name in drive_names)]
    command += [f"--id=xdp{spec.number}", f"--serial={spec.serial}", f"--nqn={spec.nqn}"]
    command.append(f"--capacity={spec.drive_capacity}")
    return [*command, "--direct"] if spec.drives[0].direct else command


def address_text(address: CardPath) -> str:
    """Format an address for `akv-softcard serve --listen`."""
    scheme = "rdma://" if address.transport == "rdma" else ""
    return f"{scheme}{bracketed(address.traddr)}:{address.trsvcid}"
