"""Card records that no card can maintain itself. softcard/cli/state_dir.cpp defines their format."""

from __future__ import annotations

import fcntl
import json
import os
import re
from collections.abc import Collection
from pathlib import Path

from controlplane.base.files import write_atomically

# The files of a card whose serial `akv serve` chose.
_OWN_FILE = re.compile(r"(AKV[0-9A-F]{12})\.card\.(json|lock|sock)")
_FILE_MODE = 0o640


def remove_retired(records: Path, serials: Collection[str]) -> None:
    """Remove this server's former cards from the list. A cluster would keep their slots for them."""
    for path in records.iterdir():
        if (match := _OWN_FILE.fullmatch(path.name)) and match[1] not in serials:
            path.unlink(missing_ok=True)


class StandInRecord:
    """Lists a card that has no drive, and so no process, like one that waits for a drive.

    Args:
        records: The host's directory of card records.
        card_id: The card's xdpN name.
        serial: The card's serial.
        nqn: The card's subsystem.
    """

    def __init__(self, records: Path, card_id: str, serial: str, nqn: str) -> None:
        self._record = records / f"{serial}.card.json"
        self._lock_file = records / f"{serial}.card.lock"
        self._fields = {"id": card_id, "serial": serial, "nqn": nqn, "uuid": "", "addresses": []}
        self._lock: int | None = None

    def publish(self, drive_error: str) -> None:
        """Show the error until `release`. Raises OSError."""
        if self._lock is None:
            self._lock = os.open(self._lock_file, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, _FILE_MODE)
        # `list` shows the error only while the lock is held.
        fcntl.lockf(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        record = json.dumps({**self._fields, "drive_error": drive_error})
        write_atomically(self._record, record, _FILE_MODE, durable=False)

    def release(self) -> None:
        """Let the card's process take the record over."""
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None
