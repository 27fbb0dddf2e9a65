"""Copies the watermark of the clears to the drives that the server knows, but does not use.

A running card does that for its own drives. Without the watermark, a server with a new directory would serve
a drive's cleared blocks. See docs/internals/architecture.md#clears.
"""

from __future__ import annotations

import asyncio
import math
import os
import pwd
from collections.abc import Awaitable, Callable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from controlplane.base.logging import get_logger
from controlplane.base.threads import start_daemon_thread
from controlplane.base.trusted_paths import resolve_trusted
from controlplane.server.drives.files import open_drive, require_own
from controlplane.server.drives.inspection import (
    SILENCE_SECONDS,
    Contents,
    inspect_drive,
    mark_drive,
    require_idle,
)
from controlplane.server.drives.plan import CARD_FILE, CardSpec
from controlplane.server.drives.saved import DRIVES_FILE, load_drives
from controlplane.server.errors import ServerError
from dataplane.saved_generations import GenerationsFile

log = get_logger("drives")

MARK_SECONDS = 2 * SILENCE_SECONDS
MARK_REMEDY = (
    "a server with another --dir would serve the cleared blocks on this drive; unless you have erased it, "
    "make it available and restart this server"
)
_POLL_SECONDS = 0.5

# Writes a watermark to the unused drives. Returns the reason for each drive that it cannot mark, by path.
MarkDrives = Callable[[int], Awaitable[dict[str, str]]]


@dataclass(frozen=True, slots=True)
class UnusedDrives:
    """A `MarkDrives` that uses this process's privileges.

    Attributes:
        ids: The id that each path should lead to. It is None for a drive that has left the list, because the
            list keeps only the path of such a drive.
        used_ids: The drives of the running cards, to which an earlier path may lead too.
        listed_at: The time of the list's last change, in the unit of a format number.
        lost_clears: See `DriveList`.
        user: The server's account, which may own drive files.
    """

    ids: Mapping[Path, int | None] = field(default_factory=dict)
    used_ids: frozenset[int] = frozenset()
    listed_at: float = math.inf
    lost_clears: Sequence[int] = ()
    user: pwd.struct_passwd | None = None

    @classmethod
    def find(cls, state: Path, running: Sequence[CardSpec], user: pwd.struct_passwd | None) -> UnusedDrives:
        """Return the drives that the directory `state` knows, without those of the `running` cards."""
        saved = load_drives(state)
        used = {drive.path: drive.id for card in running for drive in card.drives}
        ids: dict[Path, int | None] = dict.fromkeys(saved.earlier)
        if os.path.exists(default_file := resolve_trusted(state) / CARD_FILE):
            ids[default_file] = None
        ids |= {drive.path: drive.id for drive in saved.drives}
        listed_at = math.inf
        with suppress(OSError):
            listed_at = (state / DRIVES_FILE).stat().st_mtime_ns // 1000
        unused = {path: drive_id for path, drive_id in ids.items() if path not in used}
        return cls(unused, frozenset(used.values()), listed_at, saved.lost_clears, user)

    async def __call__(self, watermark: int) -> dict[str, str]:
        reasons = await asyncio.gather(*(self._try_mark(path, watermark) for path in self.ids))
        return {str(path): reason for path, reason in zip(self.ids, reasons, strict=True) if reason}

    async def _try_mark(self, path: Path, watermark: int) -> str | None:
        """Return the reason for a failure. A thread does the work, because even opening a path may hang."""
        result: Future[None] = Future()
        result.set_running_or_notify_cancel()  # The thread may then set the result after a timeout.

        def work() -> None:
            try:
                result.set_result(asyncio.run(self._mark(path, watermark)))
            except (ServerError, OSError) as error:
                result.set_exception(error)

        try:
            start_daemon_thread(work, "mark")
            await asyncio.wait_for(asyncio.wrap_future(result), MARK_SECONDS)
        except TimeoutError:
            return "the drive does not answer"
        except FileNotFoundError:
            return "the drive is missing"
        except (ServerError, OSError) as error:
            return str(error).removeprefix(f"{path}: ")
        return None

    async def _mark(self, path: Path, watermark: int) -> None:
        with open_drive(path) as descriptor:
            contents = await inspect_drive(path, descriptor=descriptor)
            if self._needs_mark(path, contents) and contents.watermark < watermark:
                require_own(path, descriptor, self.user, private=False)
                require_idle(path, contents)
                await mark_drive(path, watermark, descriptor=descriptor)

    def _needs_mark(self, path: Path, contents: Contents) -> bool:
        """Return False if `contents` has none of this server's blocks, and must therefore stay unchanged.

        Raises:
            ServerError: The path leads to another device, so the drive may have a new name.
        """
        if contents.id in self.used_ids:
            return False
        if self.ids[path] is None:
            # A card that was formatted after its path had left the list is another server's.
            is_same_drive = contents.id is not None and contents.format_number <= self.listed_at
        else:
            is_same_drive = contents.id == self.ids[path]
        if not is_same_drive and path.is_block_device():
            raise ServerError("the device was erased, or has another name now")
        # The server's own watermark would make a card of `lost_clears` acceptable again.
        return (
            is_same_drive and contents.serial is not None and contents.format_number not in self.lost_clears
        )


class ClearMarker:
    """Marks the unused drives at the start, and after each clear by a command, a client or a peer."""

    def __init__(self, clears: GenerationsFile, mark: MarkDrives | None) -> None:
        self._clears = clears
        self._mark = mark
        self._lock = asyncio.Lock()
        self._watermark = 0
        self._unmarked: dict[str, str] = {}

    async def run(self) -> None:
        """Follow the clears until cancelled."""
        try:
            while True:
                await self.update()
                await asyncio.sleep(_POLL_SECONDS)
        finally:
            await self.update()  # A client may have cleared its namespace just before the stop.

    async def update(self) -> Mapping[str, str]:
        """Mark the drives if there was a clear since the last call. Return the result of the last marking."""
        if self._mark is None:
            return {}
        async with self._lock:
            watermark = await asyncio.to_thread(self._clears.read_watermark)
            if watermark > self._watermark:
                unmarked = await self._mark(watermark)
                for path in unmarked.keys() - self._unmarked.keys():
                    fields = {"drive": path, "reason": unmarked[path], "fix": MARK_REMEDY}
                    log.warning("A drive has no mark of the latest clear", **fields)
                self._watermark = watermark
                self._unmarked = unmarked
            return self._unmarked
