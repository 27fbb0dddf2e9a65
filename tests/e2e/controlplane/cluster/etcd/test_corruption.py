"""Corrupt a real etcd's files in several ways and check how its exit is classified."""

from __future__ import annotations

import asyncio
import random
import shutil
from collections.abc import Callable
from pathlib import Path

from controlplane.cluster.etcd.binary import find_etcd
from controlplane.cluster.etcd.runner import EtcdConfig, EtcdExit, ExitCause, ProcessRunner, classify_exit
from controlplane.etcd import kv
from controlplane.etcd.client import EtcdClient
from tests.support.addresses import LoopbackNet

PAGE = 4096
PLENTY = 1 << 40
SECONDS = 60.0

Damage = Callable[[bytes], bytes]


def truncate(share: float) -> Damage:
    return lambda content: content[: int(len(content) * share)]


def overwrite(offset: int, bad: bytes) -> Damage:
    return lambda content: content[:offset] + bad + content[offset + len(bad) :]


def overwrite_data_pages(page: bytes) -> Damage:
    """Overwrite all but the two meta pages, since the set of pages in use varies between runs."""
    return lambda content: content[: 2 * PAGE] + page * (len(content) // PAGE - 2)


NOISE = random.Random(7).randbytes(PAGE)
DATABASE = "member/snap/db"
KINDS: dict[str, tuple[str, Damage]] = {
    "database cut to 100 bytes": (DATABASE, lambda content: content[:100]),
    "database cut to a page": (DATABASE, lambda content: content[:PAGE]),
    "database cut to a quarter": (DATABASE, truncate(0.25)),
    "zeros behind the database's meta pages": (DATABASE, overwrite_data_pages(bytes(PAGE))),
    "noise behind the database's meta pages": (DATABASE, overwrite_data_pages(NOISE)),
    "noise at the head of the log": ("member/wal/*.wal", overwrite(0, NOISE)),
    "noise in the log": ("member/wal/*.wal", overwrite(5000, NOISE)),
    "log cut to nothing": ("member/wal/*.wal", lambda _: b""),
}


def etcd_config(directory: Path, address: str) -> EtcdConfig:
    peer = f"http://{address}:2380"
    flags = {"unsafe-no-fsync": "true"}
    data, log = directory / "data", directory / "log"
    return EtcdConfig("h1", f"http://{address}:2379", peer, data, log, f"h1={peer}", "new", "t", flags=flags)


async def run_until_exit(directory: Path, address: str) -> EtcdExit:
    runner = ProcessRunner(lambda: find_etcd().path)
    await runner.start(etcd_config(directory, address))
    try:
        async with asyncio.timeout(SECONDS):
            return await runner.wait()
    finally:
        await runner.stop()


async def make_data(directory: Path, address: str) -> None:
    runner = ProcessRunner(lambda: find_etcd().path)
    await runner.start(etcd_config(directory, address))
    async with EtcdClient([f"{address}:2379"], call_seconds=SECONDS) as client:
        for number in range(20):
            puts = [kv.put(b"/%d" % key, NOISE[:500]) for key in range(number * 50, number * 50 + 50)]
            await client.txn([], puts)
    await runner.stop()


async def test_every_corruption_is_classified_as_bad_data(tmp_path: Path, loopback_net: LoopbackNet) -> None:
    address = loopback_net.host(1)
    await make_data(tmp_path / "good", address)
    causes = {}
    for kind, (pattern, damage) in KINDS.items():
        case = tmp_path / "case"
        shutil.copytree(tmp_path / "good", case)
        (path,) = (case / "data").glob(pattern)
        path.write_bytes(damage(path.read_bytes()))
        etcd_exit = await run_until_exit(case, address)
        causes[kind] = (classify_exit(etcd_exit, PLENTY), bool(etcd_exit.reason))
        shutil.rmtree(case)
    assert causes == dict.fromkeys(KINDS, (ExitCause.BAD_DATA, True))
