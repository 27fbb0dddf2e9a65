"""The version that programs show with --version."""

from __future__ import annotations

from functools import cache
from importlib.metadata import PackageNotFoundError, version

DISTRIBUTION = "akv"


@cache
def package_version() -> str:
    try:
        return version(DISTRIBUTION)
    except PackageNotFoundError:
        return "(source tree, not installed)"


def program_version(program: str) -> str:
    """Return the line that `--version` prints."""
    return f"{program} {package_version()}"
