"""Tells the host's root from the root of a user namespace, as under enroot, Apptainer or rootless Podman.

`softcard/store/trusted_path.cpp` makes the same distinctions.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Literal


def unmapped_uid() -> int | None:
    """Return the uid that this user namespace shows for the host's root and for every other unmapped user.

    The result is usually the uid of `nobody`. It is None if the host's root has uid 0 here.
    """
    # /proc belongs to the host's root. Unlike uid_map, its owner is also right in a nested namespace.
    return os.stat("/proc").st_uid or None


def acts_as_root() -> bool:
    """Return True if this process is root, and is not merely an ordinary user who appears as uid 0.

    An ordinary user's namespace maps uid 0 alone, to that user. A container that maps uid 0 as part of a
    range, as in Kubernetes and LXC, has a root of its own, which other users in the container must not
    mislead.
    """
    return os.geteuid() == 0 and (unmapped_uid() is None or range(1) not in mapped_ids("uid"))


def mapped_ids(kind: Literal["uid", "gid"]) -> list[range]:
    """Return the user ids or the group ids that exist in this user namespace."""
    try:
        lines = Path(f"/proc/self/{kind}_map").read_text().splitlines()
    except FileNotFoundError:  # The kernel has no user namespaces.
        return [range(1 << 32)]
    rows = (map(int, line.split()) for line in lines)
    return [range(first, first + count) for first, _, count in rows]


def is_mapped(kind: Literal["uid", "gid"], number: int) -> bool:
    return any(number in ids for ids in mapped_ids(kind))
