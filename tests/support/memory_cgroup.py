"""Real memory limits, in cgroup version 1 or 2."""

from __future__ import annotations

import uuid
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from tests.support.procs import wait_until


@contextmanager
def memory_cgroup(limit: int, parent: list[str] | None = None) -> Iterator[list[str]]:
    """Yield the prefix of a command that runs within `limit` bytes, below `parent` or our own cgroup."""
    entries = [line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines()]
    groups = {hierarchy: path.lstrip("/") for _, hierarchy, path in entries}
    hierarchy, limit_file = ("memory", "memory.limit_in_bytes") if "memory" in groups else ("", "memory.max")
    above = Path(parent[-1]).parent if parent else Path("/sys/fs/cgroup", hierarchy, groups[hierarchy])
    directory = above / f"akv-test-{uuid.uuid4()}"
    with ExitStack() as cleanup:
        try:
            directory.mkdir()
            cleanup.callback(directory.rmdir)
            # A gateway's memory keeper outlives the gateway.
            cleanup.callback(
                wait_until, lambda: not (directory / "cgroup.procs").read_text(), "an empty cgroup"
            )
            (directory / limit_file).write_text(str(limit))
        except OSError as error:
            pytest.skip(f"cannot create a cgroup with a memory limit: {error}")
        yield ["sh", "-c", 'echo $$ > "$0" && exec "$@"', str(directory / "cgroup.procs")]


def memory_statistics(prefix: Sequence[str]) -> dict[str, int]:
    """Return memory.stat of the cgroup of a `prefix` from `memory_cgroup`."""
    lines = Path(prefix[-1]).with_name("memory.stat").read_text().splitlines()
    return {name: int(value) for name, value in map(str.split, lines)}


def charged_shared_bytes(prefix: list[str]) -> int:
    return memory_statistics(prefix)["shmem"]
