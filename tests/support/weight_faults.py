"""Runs an engine with a fault, which its forked processes inherit. Runs in the engines' environment.

The arguments are a function of this module, a directory for it, and the engine's module with its arguments.
"""

import runpy
import sys
import time
from pathlib import Path
from unittest.mock import patch

from akv_client.connector.snapshot import FileSnapshot


def hold_hashes(directory: Path) -> None:
    """Delay the hashing of files until the file `release` exists, as a slow disk would."""
    digest = FileSnapshot.digest

    def delayed(snapshot: FileSnapshot) -> bytes:
        while not (directory / "release").exists():
            time.sleep(0.05)
        return digest(snapshot)

    patch.object(FileSnapshot, "digest", delayed).start()


def miss_sglang_updates(_: Path) -> None:
    """The SGLang backend takes every request to the scheduler for harmless."""
    patch("akv_client.sglang.weights.may_change_weights", return_value=False).start()


def confuse_sglang_adapters(_: Path) -> None:
    """The SGLang backend gives every adapter the same identity."""
    patch("akv_client.sglang.weights.freeze_adapter", return_value=b"").start()


if __name__ == "__main__":
    fault, directory, *sys.argv = sys.argv[1:]
    globals()[fault](Path(directory))
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
