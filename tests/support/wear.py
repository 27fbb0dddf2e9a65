"""A saved wear history, which spares a test the hours that the alarm takes."""

import time
from pathlib import Path

from controlplane.base.identify import DriveWrites, SubsystemIdentity
from controlplane.cluster.cards.wear import WearMonitor
from controlplane.model.wear import SAMPLE_SECONDS


def save_heavy_wear(state_dir: Path, serial: str, capacity: int) -> None:
    """Record that the card was rewritten between all readings of the last two hours."""
    monitor = WearMonitor(state_dir)
    start = time.time() - 25 * SAMPLE_SECONDS
    for step in range(1, 25):
        writes = DriveWrites(step * capacity, step * capacity, step * SAMPLE_SECONDS)
        card = SubsystemIdentity(serial, "", True, (), capacity, capacity, writes=writes)
        monitor.record(card, start + writes.uptime_seconds)
    monitor.save(time.time())
