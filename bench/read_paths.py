"""Checks that a restore took the path that a benchmark means to measure."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import psutil

from akvcli.local import LocalGateway
from bench.results import require


@contextmanager
def expect_drive_reads(system: str, size: int, pid: int | None = None) -> Iterator[None]:
    """Fail unless a process and its descendants read `size` bytes from drives, not from the page cache.

    The default is this process.
    """
    before = _drive_bytes(pid)
    yield
    read = _drive_bytes(pid) - before
    require(
        read >= size,
        f"{system} read only {read:,} of {size:,} bytes from a drive; does $TMPDIR support direct I/O?",
    )


@contextmanager
def expect_local_gets(gateway: LocalGateway, count: int) -> Iterator[None]:
    """Fail unless the gateway reads exactly `count` values from the cards' drives itself."""
    before = _local_gets(gateway)
    yield
    gets = _local_gets(gateway) - before
    require(gets == count, f"the gateway made {gets} local reads instead of {count}")


def _drive_bytes(pid: int | None) -> int:
    root = psutil.Process(pid)
    return sum(process.io_counters().read_bytes for process in (root, *root.children(recursive=True)))


def _local_gets(gateway: LocalGateway) -> int:
    return sum(card.metrics["local_gets_total"] for card in gateway.status().cards)
