"""The release and the commit of this build."""

from __future__ import annotations

from functools import cache
from pathlib import Path


@cache
def _stamp() -> list[str]:
    """Return the release and the commit, which the build wrote to stamp.txt."""
    return Path(__file__).with_name("stamp.txt").read_text(encoding="ascii").split()


def package_version() -> str:
    """Return the release, such as `0.1.0`."""
    return _stamp()[0]


def package_commit() -> str:
    """Return the commit of this build. In a git clone, that is the commit at the last `make setup`."""
    return _stamp()[1]


def program_version(program: str) -> str:
    """Return the line that `--version` prints."""
    return f"{program} {package_version()} (commit {package_commit()})"
