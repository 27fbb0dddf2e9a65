"""The version that programs show with --version, and the one that decides their compatibility."""

from __future__ import annotations

from functools import cache
from importlib.metadata import PackageNotFoundError, version

DISTRIBUTION = "akv"
# Hosts and gateway processes work together if this is equal, whatever their releases. Raise it with an
# incompatible change to a gRPC API, an etcd record, the slot layout or the value envelope.
CLUSTER_PROTOCOL = 1


@cache
def package_version() -> str:
    """Return the installed release, or a placeholder text if akv is not installed."""
    try:
        return version(DISTRIBUTION)
    except PackageNotFoundError:
        return "(source tree, not installed)"


def program_version(program: str) -> str:
    """Return the line that `--version` prints."""
    return f"{program} {package_version()}"
