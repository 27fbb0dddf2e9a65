"""Release compatibility between hosts, and between a gateway's two processes.

Only equal or adjacent releases work together (docs/reference/compatibility.md).
dataplane/core/base/release.hpp implements the same rule for cards and clients.
"""

from __future__ import annotations

import re


def release_number(release: str) -> int | None:
    """Map a release to an integer such that adjacent releases differ by 1. Returns None if malformed.

    The patch level, such as the 2 in `0.1.2`, does not affect compatibility.
    """
    match = re.match(r"(\d{1,3})\.(\d{1,3})\b", release, re.ASCII)
    return int(match[1]) * 256 + int(match[2]) if match else None


def refusal_between(first: tuple[str, str], second: tuple[str, str]) -> str | None:
    """Return an error message with the fix if two programs' releases are incompatible, and otherwise None.

    Args:
        first: A program's name for the message, and its release. A missing release counts as compatible.
        second: The name and release of the other program.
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
