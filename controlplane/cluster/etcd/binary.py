"""Locate the etcd binary and check its version. The daemon never downloads etcd."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

MIN_VERSION = (3, 5, 28)
# The first release of each minor version with the fix for CVE-2026-73500. All later minor versions are fixed.
FIXED_VERSIONS = ((3, 5, 33), (3, 6, 14), (3, 7, 1))
VERSION_TIMEOUT_SECONDS = 20.0
_VERSION = re.compile(r"^etcd Version:\s*(\d+)\.(\d+)\.(\d+)", re.MULTILINE)


class EtcdBinaryError(RuntimeError):
    """The etcd binary is missing, does not run, or is too old."""


@dataclass(frozen=True, slots=True)
class EtcdBinary:
    path: Path
    version: tuple[int, int, int]

    @property
    def version_text(self) -> str:
        """The version in the form `3.5.30`."""
        return ".".join(map(str, self.version))


def find_etcd(configured: Path | None = None) -> EtcdBinary:
    """Find the etcd binary and check its version. Blocks while `etcd --version` runs.

    Args:
        configured: The value of AWC_ETCD_BINARY. If None, look next to the Python interpreter, where
            `deploy/install-etcd.sh` puts etcd, and then on PATH.

    Raises:
        EtcdBinaryError: No binary was found, or the first one found is unusable.
    """
    bin_dir = Path(sys.executable).parent
    path = configured or shutil.which("etcd", path=bin_dir) or shutil.which("etcd")
    if path is None:
        raise EtcdBinaryError(f"etcd not found in {bin_dir} or on PATH")
    try:
        result = subprocess.run(
            [path, "--version"],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            errors="replace",
            timeout=VERSION_TIMEOUT_SECONDS,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise EtcdBinaryError(f"cannot run {path}: {error}") from error
    if result.returncode != 0:
        reason = result.stderr.strip().rpartition("\n")[2] or f"exit code {result.returncode}"
        raise EtcdBinaryError(f"`{path} --version` failed: {reason}")
    return EtcdBinary(Path(path), check_version(str(path), result.stdout))


def find_tool(name: str, etcd_binary: Path | None) -> str:
    """Find etcdctl or etcdutl next to AWC_ETCD_BINARY, next to the Python interpreter, or on PATH.

    Raises:
        EtcdBinaryError: The tool was not found.
    """
    neighbours = [path.parent for path in (etcd_binary, Path(sys.executable)) if path is not None]
    for directory in (*neighbours, None):
        if found := shutil.which(name, path=directory):
            return found
    raise EtcdBinaryError(f"{name} not found: {install_hint()}")


def install_hint() -> str:
    """Return the fix for an error from `find_etcd`."""
    bin_dir = Path(sys.executable).parent
    return (
        f"install etcd with `deploy/install-etcd.sh {bin_dir}` in a clone of akv, or correct AWC_ETCD_BINARY"
    )


def check_version(source: str, output: str) -> tuple[int, int, int]:
    """Parse the output of `etcd --version`.

    Args:
        source: Path or image name, for error messages.
        output: The command's standard output.

    Raises:
        EtcdBinaryError: The output has no version, or the version is below MIN_VERSION.
    """
    match = _VERSION.search(output)
    if match is None:
        raise EtcdBinaryError(f"{source} is not an etcd server: `--version` printed {output[:80]!r}")
    major, minor, patch = (int(part) for part in match.groups())
    version = (major, minor, patch)
    if version < MIN_VERSION:
        raise EtcdBinaryError(
            f"{source} is etcd {major}.{minor}.{patch}, which is too old ({_unsupported_reason(version)}): "
            "use 3.5.28 or newer"
        )
    return version


def missing_fix(version: str) -> str | None:
    """Return the upgrade that fixes CVE-2026-73500 for a version such as `3.5.30`, or None if not needed."""
    numbers = tuple(int(part) for part in re.findall(r"\d+", version)[:3])
    for fixed in FIXED_VERSIONS:
        if numbers[:2] == fixed[:2] and numbers < fixed:
            return ".".join(map(str, fixed))
    return None


def _unsupported_reason(version: tuple[int, int, int]) -> str:
    if version < (3, 5, 0):
        return "it is unmaintained and its membership rules differ"
    if version < (3, 5, 3):
        return "3.5.0 to 3.5.2 can corrupt data"
    return "it lacks membership and learner promotion fixes"
