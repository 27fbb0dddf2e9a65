"""Parses and formats the setting `max_age`. The parsed value is in whole seconds, and 0 means no limit."""

from __future__ import annotations

import re
from fractions import Fraction

MAX_AGE_VARIABLE = "AKV_CONFIG_MAX_AGE"
# The chart's template `akv.maxAge` has the same rules.
DURATION_PATTERN = r"([0-9]{1,9}(?:\.[0-9]{1,3})?)([smhd])"
_UNITS = {"d": 86400, "h": 3600, "m": 60, "s": 1}
_LONGEST = 3650 * _UNITS["d"]


def parse_max_age(value: object) -> int:
    """Parse `off` or a duration such as `24h`, `90m` or `1.5d`, and round it down to whole seconds.

    Raises:
        ValueError: The value is invalid. The message has no subject, like that of a setting's validator.
    """
    if value is False or value == "off":  # YAML reads an unquoted `off` as false.
        return 0
    match = re.fullmatch(DURATION_PATTERN, value) if isinstance(value, str) else None
    if match is None:
        raise ValueError("is not a duration; write a number with s, m, h or d, such as 24h or 90m, or off")
    seconds = int(Fraction(match[1]) * _UNITS[match[2]])
    if not 1 <= seconds <= _LONGEST:
        raise ValueError(f"is not between 1s and {format_max_age(_LONGEST)}; for no limit, write off")
    return seconds


def format_max_age(seconds: int) -> str:
    """Return a text that `parse_max_age` reads as exactly `seconds`. One day is written as `24h`."""
    if not seconds:
        return "off"
    unit = next(unit for unit, size in _UNITS.items() if seconds % size == 0)
    if seconds == _UNITS["d"]:
        unit = "h"
    return f"{seconds // _UNITS[unit]}{unit}"
