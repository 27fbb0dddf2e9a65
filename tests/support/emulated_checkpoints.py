"""Setup functions that replace the model checkpoint while an emulated engine starts."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any
from unittest.mock import patch

from akv_client.identity.snapshot import FileSnapshot

OTHER_WEIGHTS = 1


def _replace_checkpoint(snapshot: FileSnapshot) -> None:
    [path] = snapshot.paths
    data = bytearray(path.read_bytes())
    data[-6] = OTHER_WEIGHTS  # The file ends with the version and a bfloat16.
    status = path.stat()
    path.write_bytes(data)
    os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))


def _before(method: str, action: Callable[[FileSnapshot], None]) -> None:
    original = getattr(FileSnapshot, method)

    def act_and_call(snapshot: FileSnapshot) -> Any:
        action(snapshot)
        return original(snapshot)

    patch.object(FileSnapshot, method, act_and_call).start()


def replace_during_the_load() -> None:
    _before("confirm", _replace_checkpoint)


def replace_before_the_hash() -> None:
    _before("digest", _replace_checkpoint)
