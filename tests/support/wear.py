"""Saves a drive wear history, so that a test need not wait hours for the wear alarm."""

import time
from pathlib import Path

from controlplane.health.identify import DriveWrites, SubsystemIdentity
from controlplane.health.wear import WearMonitor
from controlplane.model.wear import SAMPLE_SECONDS


def save_heavy_wear(state_dir: Path, serial: str, capacity: int, *, knows_drive: bool) -> None:
    """Record that the card wrote a petabyte in each sampling interval of the last two hours."""
    monitor = WearMonitor(state_dir)
    start = time.time() - 25 * SAMPLE_SECONDS
    for step in range(1, 25):
        writes = DriveWrites(
            step << 50, step << 50, step * SAMPLE_SECONDS, drive_bytes=capacity if knows_drive else 0
        )
        card = SubsystemIdentity(serial, "", True, (), capacity, capacity, writes=writes)
        monitor.record(card, start + writes.uptime_seconds)
    monitor.save(time.time())
