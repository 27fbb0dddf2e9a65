"""Keep the cards' wear histories in a file on every host, so that a change of leader loses no history."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path

from pydantic import TypeAdapter

from akv.v1 import cluster_pb2 as pb
from controlplane.base.files import read_bounded, write_atomically
from controlplane.base.logging import get_logger
from controlplane.base.request_errors import RequestError
from controlplane.health.identify import SubsystemIdentity
from controlplane.model.alarm_names import CardAlarm
from controlplane.model.alarms import Alarm
from controlplane.model.nvme import DEFAULT_DWPD
from controlplane.model.wear import SAMPLE_SECONDS, Reading, Wear, WearHistory

_HISTORIES = TypeAdapter(dict[str, WearHistory])
_MAX_FILE_BYTES = 64 << 20
_MAX_UINT64 = 2**64 - 1

log = get_logger("wear")


class WearMonitor:
    """Tracks the wear of the cards, by serial.

    Args:
        state_dir: Directory of `wear.json`. If the file is lost or damaged, the measurement starts again.
        default_dwpd: Endurance rating, in drive writes per day, of the cards that report no rating.
    """

    def __init__(self, state_dir: Path, default_dwpd: float = DEFAULT_DWPD) -> None:
        self._path = state_dir / "wear.json"
        self._default_dwpd = default_dwpd
        self._histories = self._load()

    def record(self, card: SubsystemIdentity, now: float) -> pb.CardWear | None:
        """Add the write counters of `card`, read at the Unix time `now`, to the card's history.

        Returns:
            The card's wear, or None if the card reports no valid counters.
        """
        writes = card.writes
        if writes is None or not card.capacity_bytes:
            return None
        if writes.in_memory:
            self._histories.pop(card.serial, None)
            return pb.CardWear(in_memory=True)
        reading = Reading(
            capacity_bytes=card.capacity_bytes,
            used_bytes=card.used_bytes,
            drive_bytes=card.capacity_bytes if writes.drive_bytes is None else writes.drive_bytes,
            rated_dwpd=writes.rated_dwpd or self._default_dwpd,
            written_bytes=writes.written_bytes,
            stored_bytes=writes.stored_bytes,
            uptime_seconds=writes.uptime_seconds,
        )
        history = self._histories.setdefault(card.serial, WearHistory(reading))
        history.record(reading, now)
        wear = history.wear(now)
        if wear.written_bytes > _MAX_UINT64:  # the card's counters are nonsense
            return None
        return pb.CardWear(**asdict(wear))

    def alarms(self, serials: Iterable[str], now: float) -> Iterator[Alarm]:
        """Yield an alarm for each of these cards whose writes exceed its rating at the Unix time `now`."""
        for serial in self._histories.keys() & serials:
            wear = self._histories[serial].wear(now)
            if wear.above_rating:
                yield _alarm(serial, wear)

    async def run(self, read_cards: Callable[[], Awaitable[object]]) -> None:
        """Sample the cards and save the histories every `SAMPLE_SECONDS`, until cancelled.

        Args:
            read_cards: Reads every card and passes it to `record`. A RequestError skips the sample.
        """
        try:
            while True:
                await asyncio.sleep(SAMPLE_SECONDS)
                # Without a cluster or a quorum, the cards cannot be listed. Their counters are cumulative, so
                # the next sample includes the writes of a skipped sample.
                with suppress(RequestError):
                    await read_cards()
                self.save(time.time())
        finally:
            self.save(time.time())

    def save(self, now: float) -> None:
        """Drop the histories of cards not seen for a day, and write the file. A failure is only logged."""
        self._histories = {serial: kept for serial, kept in self._histories.items() if kept.window(now)}
        if not self._histories:
            return
        try:
            write_atomically(self._path, _HISTORIES.dump_json(self._histories), 0o600, durable=False)
        except OSError as error:
            log.warning("cannot save the wear history", path=str(self._path), reason=error.strerror)

    def _load(self) -> dict[str, WearHistory]:
        try:
            return _HISTORIES.validate_json(read_bounded(self._path, _MAX_FILE_BYTES))
        except FileNotFoundError:
            return {}
        except (OSError, ValueError) as error:
            log.warning("discarding the wear history", path=str(self._path), reason=str(error)[:200])
            return {}


def _alarm(serial: str, wear: Wear) -> Alarm:
    text = (
        f"{wear.dwpd:,.2f} drive writes per day over the last {wear.window_seconds / 3600:.0f} h "
        f"exceed its rating of {wear.rated_dwpd:g}"
    )
    remedy = "add drives, set max_write_rate, or correct the rating (docs/guide/storage.md#limit-the-wear)"
    return Alarm("warning", CardAlarm.WEAR, serial, text, remedy)
