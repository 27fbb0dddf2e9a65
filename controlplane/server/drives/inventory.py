"""Reads the label of each listed drive, also of a device whose name has changed."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from pathlib import Path

from controlplane.server.drives.access import BLOCK_DEVICES
from controlplane.server.drives.inspection import Contents, inspect_drive
from controlplane.server.drives.losses import Inventory
from controlplane.server.drives.plan import Drive


async def take_inventory(drives: Sequence[Drive], unused: Iterable[Path]) -> Inventory:
    """Inspect the drives and the `unused` paths. A device is also found if its name has changed."""
    found = await _inspect_all({*unused, *(drive.path for drive in drives)})
    missing = {drive.id for drive in drives if drive.is_device} - {contents.id for contents in found.values()}
    if missing:
        devices = await _inspect_all(Path("/dev", device.name) for device in BLOCK_DEVICES.iterdir())
        # A member of a RAID array, which is in use, can expose the label of the whole array.
        found |= {
            path: device for path, device in devices.items() if device.id in missing and not device.in_use
        }
    return found


async def _inspect_all(paths: Iterable[Path]) -> dict[Path, Contents]:
    ordered = sorted(paths)
    reports = await asyncio.gather(*map(inspect_drive, ordered), return_exceptions=True)
    return {
        path: report for path, report in zip(ordered, reports, strict=True) if isinstance(report, Contents)
    }
