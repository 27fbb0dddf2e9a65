"""One client's large transfers on a dataplane with four workers."""

import os
from pathlib import Path

from akv_client import Status

from tests.support.addresses import LoopbackNet
from tests.support.blocks import MIB, random_keys, region_buffers
from tests.support.dataplane import Dataplane, TestCard
from tests.support.softcard import Card

WORKERS = 4
BLOCKS = 256


def worker_nanoseconds(dataplane: Dataplane) -> list[int]:
    """Return the CPU time of each worker thread."""
    tasks = sorted(Path(f"/proc/{dataplane.running.pid}/task").iterdir())
    workers = [task for task in tasks if (task / "comm").read_text().startswith("akv-worker-")]
    return [int((task / "schedstat").read_text().split()[0]) for task in workers]


def assert_shared(before: list[int], after: list[int]) -> None:
    used = [end - start for start, end in zip(before, after, strict=True)]
    assert len(used) == WORKERS
    assert min(used) > sum(used) / WORKERS / 5, used


def test_large_transfers_use_every_worker_in_prompt_order(
    tmp_path: Path, loopback_net: LoopbackNet, backend: str
) -> None:
    with (
        Card(tmp_path / "card", loopback_net.host(11), serial="L0P0", capacity="1G") as card,
        Dataplane(
            tmp_path, loopback_net, storage_backend=backend, thread_pool_size=WORKERS, io_timeout_ms=60_000
        ) as dataplane,
    ):
        dataplane.apply([TestCard.of(card)])
        with dataplane.client(strict=False) as client:
            keys, noise = random_keys(BLOCKS), os.urandom(MIB + BLOCKS)
            values = [memoryview(noise)[start : start + MIB] for start in range(BLOCKS)]
            buffers = region_buffers(client, BLOCKS, MIB)

            idle = worker_nanoseconds(dataplane)
            assert client.put(keys, values) == [Status.OK] * BLOCKS
            stored = worker_nanoseconds(dataplane)
            assert client.get(keys, buffers) == [(Status.OK, MIB)] * BLOCKS
            assert_shared(idle, stored)
            assert_shared(stored, worker_nanoseconds(dataplane))
            assert list(map(bytes, buffers)) == list(map(bytes, values))

            # If each worker read one contiguous part, only a quarter of the hits would be usable.
            card.fault("retrieve", "hang", "after=200")
            hits = [result.status is Status.OK for result in client.get(keys, buffers, timeout=3)]
            assert hits.index(False) > sum(hits) / 2
            assert client.match_prefix(keys) == BLOCKS
