"""The file in which a server saves its drives and cards."""

from __future__ import annotations

from pathlib import Path

from pydantic import TypeAdapter

from controlplane.server.drives.plan import CardSpec, Drive
from controlplane.server.drives.saved import DRIVES_FILE, DRIVES_VERSION, DriveList, save_drives
from tests.formats.recording import Format, Recording, without_prose

_DEVICE = Drive(
    Path("/dev/nvme1n1"), 2**52, 1 << 40, direct=True, is_device=True, hardware_id="eui.01", disk="nvme1n1"
)
_FILE = Drive(Path("/mnt/a/akv.card"), 7, 1 << 30, direct=False, mount=Path("/mnt/a"), trusted=True)
# The recording of every version has these cards.
CARDS = [CardSpec("AKV000000000001", 0, (_DEVICE,)), CardSpec("AKV000000000002", 3, (_FILE,))]
WIDTH = 4


def _record(directory: Path) -> Recording:
    unavailable, earlier = (Path("/mnt/b/akv.card"),), (Path("/mnt/c/akv.card"),)
    drives = DriveList(
        WIDTH, CARDS, unavailable, dropped=(4,), discarded=(5,), lost_clears=(6,), earlier=earlier, max_age=60
    )
    save_drives(directory, drives)
    schema = without_prose(TypeAdapter(DriveList).json_schema())
    return {"exact": {"file": (directory / DRIVES_FILE).read_text(encoding="utf-8"), "schema": schema}}


FORMAT = Format(
    "drives", str(DRIVES_VERSION), "DRIVES_VERSION in controlplane/server/drives/saved.py", _record
)
