"""Compiles libraries for LD_PRELOAD."""

from __future__ import annotations

import functools
import subprocess
import tempfile
from pathlib import Path

# These references keep the temporary directories until the test process exits.
_kept: list[tempfile.TemporaryDirectory[str]] = []


@functools.cache
def preload_library(source: Path) -> Path:
    """Compile a C file once per test run, and return the library."""
    directory = tempfile.TemporaryDirectory(prefix="akv-preload-")
    _kept.append(directory)
    Path(directory.name).chmod(0o755)  # Tests also run programs as other users.
    library = Path(directory.name) / f"{source.stem}.so"
    flags = ["-O1", "-shared", "-fPIC", "-Wall", "-Wextra", "-Werror"]
    subprocess.run(["cc", *flags, str(source), "-o", str(library), "-ldl"], check=True, timeout=60)
    return library
