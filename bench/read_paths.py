"""Checks that a restore took the path that a benchmark means to measure."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager

from bench.process_trees import drive_bytes
from bench.results import require


@contextmanager
def expect_drive_reads(system: str, size: int, pid: int | None = None) -> Iterator[None]:
    """Fail unless a process and its descendants read `size` bytes from drives, not from the page cache.

    The default is this process. Pass the dataplane's `pid` to require local reads.
    """
    pids = [pid or os.getpid()]
    before = drive_bytes(pids)
    yield
    read = drive_bytes(pids) - before
    require(
        read >= size,
        f"{system} read only {read:,} of {size:,} bytes from a drive; check that $TMPDIR supports direct I/O",
    )


@contextmanager
def expect_memory_reads(system: str, size: int, pid: int) -> Iterator[None]:
    """Fail if a process and its descendants read a tenth of a restore of `size` bytes from drives."""
    before = drive_bytes([pid])
    yield
    read = drive_bytes([pid]) - before
    require(read < size / 10, f"{system} read {read:,} of {size:,} bytes from a drive; is memory short?")
