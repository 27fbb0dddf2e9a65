"""Computes the drives that a cache's traffic requires, for write endurance and for bandwidth."""

from __future__ import annotations

import math
from dataclasses import dataclass

from controlplane.base.nvme import DEFAULT_DWPD
from controlplane.base.throughput import DRIVE_RATE

# Conservative figures for a full software card under chat or agent traffic, from docs/design/eviction.md.
WRITE_AMPLIFICATION = 1.2
LIVE_SHARE = 0.85

_DAY_S = 86_400


def daily_writes(stored_bytes_per_s: float) -> float:
    """Return the bytes that full cards write to their drives in a day."""
    return stored_bytes_per_s * WRITE_AMPLIFICATION * _DAY_S


@dataclass(frozen=True)
class Drive:
    """The specification of one drive. A card spreads its reads and writes evenly over its drives.

    Attributes:
        dwpd: Rated drive writes per day.
        bytes_per_s: Sustained throughput of reads and writes together.
        read_bytes_per_s: Read throughput during a restore.
    """

    dwpd: float = DEFAULT_DWPD
    size_bytes: int = 3840 * 10**9
    bytes_per_s: float = 3e9
    read_bytes_per_s: float = DRIVE_RATE

    def capacity_to_endure(self, stored_bytes_per_s: float) -> int:
        """Return the total drive capacity, in bytes, that keeps this store rate within the rated DWPD."""
        return math.ceil(daily_writes(stored_bytes_per_s) / self.dwpd)

    def count_to_carry(self, read_bytes_per_s: float, stored_bytes_per_s: float) -> int:
        """Return the number of such drives that have the bandwidth for this traffic."""
        # Garbage collection both reads and writes each byte that it copies, so these bytes count twice.
        copied = stored_bytes_per_s * (WRITE_AMPLIFICATION - 1)
        return math.ceil((read_bytes_per_s + stored_bytes_per_s + 2 * copied) / self.bytes_per_s)
