"""The memory tier at its default size in a real cgroup, beside a process that takes the memory."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from akv_client import Client, Status

from tests.support.blocks import MIB, count_hits, random_keys, store_blocks
from tests.support.dataplane import Dataplane, TestCard
from tests.support.memory_cgroup import memory_cgroup
from tests.support.procs import DEFAULT_TIMEOUT, wait_until
from tests.support.softcard import Card

pytestmark = pytest.mark.root

LIMIT = 512 * MIB
BLOCK = 2 * MIB + 4096
BLOCKS = 80
# Takes all memory that is available in its cgroup, except a margin for the growth of the gateway's heap.
NEIGHBOUR = """
from controlplane.base.cgroups import available_memory
taken = b"x" * (available_memory() - (24 << 20))
"""


@pytest.fixture
def card(tmp_path: Path) -> Iterator[Card]:
    with Card(tmp_path / "card", "127.0.0.1", capacity="256M") as started:
        yield started


@pytest.fixture
def gateway(tmp_path: Path, card: Card) -> Iterator[Dataplane]:
    dataplane = Dataplane(tmp_path, memory_tier_size="auto", thread_pool_size=2, shared_memory_size=16 * MIB)
    with memory_cgroup(LIMIT) as dataplane.launcher, dataplane:
        dataplane.apply([TestCard.of(card)])
        yield dataplane


@pytest.fixture
def client(gateway: Dataplane) -> Iterator[Client]:
    with gateway.client(immutable_values=True, arena_bytes=8 * MIB) as connected:
        yield connected


def run_neighbour(gateway: Dataplane) -> None:
    subprocess.run([*gateway.launcher, sys.executable, "-c", NEIGHBOUR], check=True, timeout=DEFAULT_TIMEOUT)


def read_until_in_memory(gateway: Dataplane, client: Client, blocks: Mapping[bytes, bytes]) -> None:
    def all_come_from_memory() -> bool:
        before = gateway.counter("memory_hits")
        assert count_hits(client, blocks) == len(blocks)
        return gateway.counter("memory_hits") == before + len(blocks)

    wait_until(all_come_from_memory, "the blocks to enter the memory tier")


@pytest.mark.gate
def test_neighbour_causes_no_kill_no_miss_and_no_wrong_byte(gateway: Dataplane, client: Client) -> None:
    blocks = store_blocks(client, BLOCKS, BLOCK)
    with ThreadPoolExecutor(1) as thread:
        for _ in range(3):
            read_until_in_memory(gateway, client, blocks)
            neighbour = thread.submit(run_neighbour, gateway)
            while not neighbour.done():
                assert count_hits(client, blocks) == BLOCKS
                assert count_hits(client, store_blocks(client, 1)) == 1
            neighbour.result()
    assert gateway.counter("memory_bytes_reclaimed") > 0
    read_until_in_memory(gateway, client, blocks)


def test_lookups_claim_only_what_the_neighbour_left(gateway: Dataplane, client: Client) -> None:
    blocks = store_blocks(client, BLOCKS, BLOCK)
    read_until_in_memory(gateway, client, blocks)
    gateway.apply([])
    assert all(client.exists(list(blocks)))
    run_neighbour(gateway)

    def claims_are_true() -> bool:
        claimed = sum(client.exists(list(blocks)))
        return claimed == count_hits(client, blocks) < BLOCKS // 2

    assert sum(client.exists(list(blocks))) < BLOCKS // 2
    wait_until(claims_are_true, "the lookups to match the reads")


def test_acknowledged_blocks_survive_a_kill(gateway: Dataplane, client: Client, card: Card) -> None:
    gateway.wait_for_memory_pages(16 * BLOCK)
    blocks = store_blocks(client, 16, BLOCK)
    gateway.kill()
    gateway.start()
    gateway.apply([TestCard.of(card)])
    with gateway.client(immutable_values=True) as restarted:
        assert count_hits(restarted, blocks) == 16
    assert gateway.counter("memory_hits") == 0


def tier_contents(pid: int) -> bytes:
    """Return the first 8 MiB of the tier, whose mappings are excluded from forks and core dumps."""
    mappings = re.findall(r"^(\w+)-.*?^VmFlags:(.*?)$", Path(f"/proc/{pid}/smaps").read_text(), re.M | re.S)
    start = next(int(start, 16) for start, flags in mappings if {"dc", "dd"} <= set(flags.split()))
    with open(f"/proc/{pid}/mem", "rb") as memory:
        memory.seek(start)
        return memory.read(8 * MIB)


def test_tier_has_no_plaintext_of_an_encrypted_namespace(tmp_path: Path, card: Card) -> None:
    secret = os.urandom(32)
    secrets = tmp_path / "secrets.yaml"
    secrets.touch(0o600)
    secrets.write_text(f'vault: "{secret.hex()}"\nsigned: "{secret.hex()}"\n')
    namespaces = {"vault": {"encrypt": True}}
    with Dataplane(
        tmp_path, memory_tier_size=8 * MIB, namespace_secrets=str(secrets), namespaces=namespaces
    ) as gateway:
        gateway.apply([TestCard.of(card)])
        for namespace in ("vault", "signed"):
            written, read = (os.urandom(1000) for _ in range(2))
            keys = random_keys(2)
            with gateway.client(namespace, secret=secret) as bypassing:
                assert bypassing.put(keys[:1], [read]) == [Status.OK]
            with gateway.client(namespace, secret=secret, immutable_values=True) as client:
                gateway.wait_for_memory_pages(6 * MIB)
                assert client.put(keys[1:], [written]) == [Status.OK]
                read_until_in_memory(gateway, client, dict(zip(keys, (read, written), strict=True)))
            contents = tier_contents(gateway.running.pid)
            assert (written in contents) == (read in contents) == (namespace == "signed")
