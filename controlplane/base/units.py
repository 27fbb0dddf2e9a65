"""Parses and formats sizes, and formats durations and times."""

import math
import re
from datetime import UTC, datetime
from fractions import Fraction

_BYTE_UNITS = ("B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB")
_SIZE = re.compile(r"(\d{1,20}(?:\.\d{1,20})?) ?(?:([KMGTP])(I?B?)|B?)", re.ASCII)


def parse_bytes(text: str) -> int | None:
    """Parse a size such as `4096`, `1.5T`, `1.5TiB` or `500Gi`, or return None.

    As in GNU coreutils, `T` and `TiB` are binary, and `TB` is the decimal unit of a drive's data sheet.
    """
    match = _SIZE.fullmatch(text.strip().upper())
    if match is None:
        return None
    number, prefix, suffix = match.groups()
    if prefix is None:
        return int(number) if number.isdecimal() else None
    base = 1000 if suffix == "B" else 1024
    unit = base ** _BYTE_UNITS.index(f"{prefix}iB")
    return int(Fraction(number) * unit)


def format_bytes(size: float) -> str:
    """Format a size in the largest binary unit that it reaches, with at most one decimal: `1.5 GiB`."""
    power = min(int(math.log2(max(size, 1)) // 10), len(_BYTE_UNITS) - 1)
    return f"{round(size / 1024**power, 1):g} {_BYTE_UNITS[power]}"


def duration_text(seconds: float) -> str:
    if seconds < 120:
        return f"{seconds:.0f} s"
    return f"{seconds / 60:.0f} min" if seconds < 7200 else f"{seconds / 3600:.0f} h"


def time_text(seconds: float) -> str:
    """Format a Unix time in UTC. Zero means unset and gives an empty string."""
    if seconds <= 0:
        return ""
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%d %H:%M:%SZ")
