"""The rule of docs/operate/upgrade.md for hosts and a gateway's processes: adjacent releases work together.

dataplane/core/base/release.hpp has it for cards and clients.
"""

from __future__ import annotations

import re


def release_number(release: str) -> int | None:
    """Return a number that is one more for the next release, or None if `release` is not one.

    The third part of a release, as in `0.1.2`, has no bearing on compatibility.
    """
    match = re.match(r"(\d{1,3})\.(\d{1,3})\b", release, re.ASCII)
    return int(match[1]) * 256 + int(match[2]) if match else None


def refusal_between(first: tuple[str, str], second: tuple[str, str]) -> str | None:
    """Return why two programs refuse each other, with the fix, or None if they work together.

    Args:
        first: A program's name for the message, and its release. One that states no release is accepted.
        second: The same for the other program.
    """
    one = release_number(first[1])
    other = release_number(second[1])
    if one is None or other is None or abs(one - other) <= 1:
        return None
    older = first if one < other else second
    return (
        f"{first[0]} is akv {first[1]:.32} and {second[0]} is akv {second[1]:.32}, but only adjacent "
        f"releases work together; upgrade {older[0]} one release at a time, or roll the other back"
    )
