"""Simulates a network volume for child processes through LD_PRELOAD."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Literal

from tests.support.preload import preload_library

Call = Literal["pwritev", "fdatasync", "flock"]


class NetworkVolume:
    """A new directory that has neither fallocate nor direct I/O, for the processes that get `environment`."""

    def __init__(self, path: Path) -> None:
        path.mkdir()
        self.path = path.resolve()
        library = preload_library(Path(__file__).with_name("network_volume.c"))
        self.environment = {"LD_PRELOAD": str(library), "AKV_TEST_VOLUME": str(self.path)}

    @contextmanager
    def failing(self, call: Call, error: int) -> Iterator[None]:
        """Make a system call fail with the errno value `error`, also in running processes."""
        (self.path / call).symlink_to(str(error))
        try:
            yield
        finally:
            (self.path / call).unlink()
