"""Saves a drive wear history, so that a test need not wait hours for the wear alarm."""

import time
from pathlib import Path

from controlplane.base.identify import DriveWrites, SubsystemIdentity
from controlplane.cluster.cards.wear import WearMonitor
from controlplane.model.wear import SAMPLE_SECONDS


def save_heavy_wear(state_dir: Path, serial: str, capacity: int) -> None:
    """Record that the card's whole capacity was written in each sampling interval of the last two hours."""
    monitor = WearMonitor(state_dir)
    start = time.time() - 25 * SAMPLE_SECONDS
    for step in range(1, 25):
        writes = DriveWrites(step * capacity, step * capacity, step * SAMPLE_SECONDS)
        card = SubsystemIdentity(serial, "", True, (), capacity, capacity, writes=writes)
        monitor.record(card, start + writes.uptime_seconds)
    monitor.save(time.time())
