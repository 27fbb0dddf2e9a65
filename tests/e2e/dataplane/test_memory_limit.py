"""A dataplane with default memory settings in a cgroup of 1 GiB."""

import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest
from akv_client import Client, Status

from tests.support.blocks import MIB, assert_round_trip, random_keys
from tests.support.dataplane import Dataplane, TestCard
from tests.support.softcard import Card

pytestmark = pytest.mark.root

LIMIT = 1024 * MIB
BLOCK = 2 * MIB
ARENA = 256 * MIB


@pytest.fixture
def cgroup() -> Iterator[Path]:
    """A child of this process's cgroup, with a memory limit."""
    entries = [line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines()]
    groups = {hierarchy: path.lstrip("/") for _, hierarchy, path in entries}
    hierarchy, limit_file = ("memory", "memory.limit_in_bytes") if "memory" in groups else ("", "memory.max")
    directory = Path("/sys/fs/cgroup", hierarchy, groups[hierarchy], f"akv-test-{os.getpid()}")
    with ExitStack() as cleanup:
        try:
            directory.mkdir()
            cleanup.callback(directory.rmdir)
            (directory / limit_file).write_text(str(LIMIT))
        except OSError as error:
            pytest.skip(f"cannot create a cgroup with a memory limit: {error}")
        yield directory


class LimitedDataplane(Dataplane):
    def __init__(self, directory: Path, cgroup: Path) -> None:
        super().__init__(directory, io_timeout_ms=60_000)
        del self.settings["shared_memory_size"]
        self._procs = cgroup / "cgroup.procs"

    def command(self) -> list[str]:
        return ["sh", "-c", 'echo $$ > "$0" && exec "$@"', str(self._procs), *super().command()]


def test_default_settings_survive_more_load_than_fits(tmp_path: Path, cgroup: Path) -> None:
    dataplane, value = LimitedDataplane(tmp_path, cgroup), os.urandom(BLOCK)
    keys = random_keys(ARENA // BLOCK)

    def read_and_write(client: Client) -> int:
        # Reading first charges the pages of the client's arena to the dataplane.
        buffer = bytearray(BLOCK)
        requests = [client.submit_get(keys, [buffer] * len(keys)) for _ in range(4)]
        hits = sum(result.status is Status.OK for request in requests for result in request.result())
        assert not hits or buffer == value
        client.put(random_keys(16), [value] * 16)
        return hits

    with Card(tmp_path / "card", dataplane.host, capacity="1G") as card, dataplane, ExitStack() as clients:
        warning = dataplane.running.wait_event("Capping shared_memory_size to fit the memory limit")
        assert (warning["memory_limit"], warning["capped"]) == (LIMIT, 3 * ARENA)
        dataplane.apply([TestCard.of(card)])
        writer = clients.enter_context(dataplane.client(tcp=True))
        assert set(writer.put(keys, [value] * len(keys))) == {Status.OK}
        # The last five get no arena and send their values inline.
        readers = [clients.enter_context(dataplane.client(arena_bytes=ARENA, strict=False)) for _ in range(8)]
        with ThreadPoolExecutor(len(readers)) as threads:
            hits = list(threads.map(read_and_write, readers))
        assert hits[:3] == [4 * len(keys)] * 3
        assert dataplane.counter("arena_bytes") == 3 * ARENA
        assert_round_trip(writer)
