"""Formats quantities for display."""

import math

_BYTE_UNITS = ("B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB")


def format_bytes(size: float) -> str:
    """Format a size in the largest binary unit that it reaches, with at most one decimal: `1.5 GiB`."""
    power = min(int(math.log2(max(size, 1)) // 10), len(_BYTE_UNITS) - 1)
    return f"{round(size / 1024**power, 1):g} {_BYTE_UNITS[power]}"
