"""A real limit on threads and processes, in cgroup version 1 or 2."""

from __future__ import annotations

import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.support.procs import wait_until


@dataclass(frozen=True)
class PidsCgroup:
    directory: Path

    @property
    def launcher(self) -> list[str]:
        """The prefix of a command that runs in the cgroup."""
        return ["sh", "-c", 'echo $$ > "$0" && exec "$@"', str(self.directory / "cgroup.procs")]

    @contextmanager
    def exhausted(self) -> Iterator[None]:
        """Let the cgroup's processes start no thread or process, not even after one of theirs has ended."""
        (self.directory / "pids.max").write_text("1")
        try:
            yield
        finally:
            (self.directory / "pids.max").write_text("max")


@contextmanager
def pids_cgroup() -> Iterator[PidsCgroup]:
    """Yield a child of this process's cgroup."""
    entries = [line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines()]
    groups = {hierarchy: path.lstrip("/") for _, hierarchy, path in entries}
    hierarchy = "pids" if "pids" in groups else ""
    directory = Path("/sys/fs/cgroup", hierarchy, groups[hierarchy], f"akv-test-{uuid.uuid4()}")
    try:
        directory.mkdir()
    except OSError as error:
        pytest.skip(f"cannot create a cgroup: {error}")
    try:
        if not (directory / "pids.max").exists():
            pytest.skip("the cgroup lacks the pids controller")
        yield PidsCgroup(directory)
    finally:
        wait_until(lambda: not (directory / "cgroup.procs").read_text(), "the cgroup is empty")
        directory.rmdir()
