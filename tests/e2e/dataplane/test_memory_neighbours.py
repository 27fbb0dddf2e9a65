"""The memory tier at its default size in a real cgroup, beside other tiers and programs."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest
from akv_client import Client, Status

from tests.support.blocks import MIB, count_hits, random_keys, store_blocks
from tests.support.dataplane import Dataplane, TestCard
from tests.support.memory_cgroup import memory_cgroup, memory_statistics
from tests.support.procs import DEFAULT_TIMEOUT, wait_until
from tests.support.softcard import Card

pytestmark = pytest.mark.root

LIMIT = 512 * MIB
BLOCK = 2 * MIB + 4096
BLOCKS = 80
# Takes all memory that is available in its cgroup, except a margin for the growth of the gateway's heap.
NEIGHBOUR = """
from controlplane.base.cgroups import idle_memory_of_cgroups
taken = b"x" * (idle_memory_of_cgroups()[0].available - (24 << 20))
"""


@pytest.fixture
def card(tmp_path: Path) -> Iterator[Card]:
    with Card(tmp_path / "card", "127.0.0.1", capacity="256M") as started:
        yield started


def automatic_gateway(directory: Path, launcher: list[str]) -> Dataplane:
    dataplane = Dataplane(directory, memory_tier_size="auto", thread_pool_size=2, shared_memory_size=16 * MIB)
    dataplane.launcher = launcher
    return dataplane


@pytest.fixture
def gateway(tmp_path: Path, card: Card) -> Iterator[Dataplane]:
    with memory_cgroup(LIMIT) as launcher, automatic_gateway(tmp_path, launcher) as dataplane:
        dataplane.apply([TestCard.of(card)])
        yield dataplane


@pytest.fixture
def client(gateway: Dataplane) -> Iterator[Client]:
    with gateway.client(immutable_values=True, arena_bytes=8 * MIB) as connected:
        yield connected


def run_neighbour(gateway: Dataplane) -> None:
    subprocess.run([*gateway.launcher, sys.executable, "-c", NEIGHBOUR], check=True, timeout=DEFAULT_TIMEOUT)


def share_from_memory(gateway: Dataplane, client: Client, blocks: Mapping[bytes, bytes]) -> float:
    before = gateway.counter("memory_hits")
    assert count_hits(client, blocks) == len(blocks)
    return (gateway.counter("memory_hits") - before) / len(blocks)


def read_until_in_memory(gateway: Dataplane, client: Client, blocks: Mapping[bytes, bytes]) -> None:
    wait_until(lambda: share_from_memory(gateway, client, blocks) == 1, "the blocks to enter the memory tier")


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


def working_set(gateway: Dataplane) -> int:
    """Return the memory of the gateway's cgroup by a kubelet's measure."""
    statistics = memory_statistics(gateway.launcher)
    group = Path(gateway.launcher[-1]).parent
    [usage] = [*group.glob("memory.current"), *group.glob("memory.usage_in_bytes")]
    return int(usage.read_text()) - statistics["inactive_file"]


def test_tier_stays_out_of_the_working_set_while_files_are_loaded(
    gateway: Dataplane, client: Client, tmp_path: Path
) -> None:
    blocks = store_blocks(client, BLOCKS, BLOCK)
    read_until_in_memory(gateway, client, blocks)
    before = working_set(gateway)
    weights = tmp_path / "weights"
    weights.touch()
    os.truncate(weights, 3 * LIMIT)
    for start in range(0, 3 * LIMIT // MIB, 128):
        read = ["dd", f"if={weights}", "of=/dev/null", "bs=1M", f"skip={start}", "count=128", "status=none"]
        subprocess.run([*gateway.launcher, *read], check=True, timeout=DEFAULT_TIMEOUT)
        assert count_hits(client, blocks) == BLOCKS
    weights.unlink()
    read_until_in_memory(gateway, client, blocks)
    assert working_set(gateway) - before < BLOCKS * BLOCK // 4


@pytest.mark.parametrize("counts", [(70, 70), (120, 10)])
def test_two_tiers_keep_values_that_fit_together(tmp_path: Path, counts: tuple[int, int]) -> None:
    with memory_cgroup(LIMIT + 128 * MIB) as launcher, ExitStack() as stack:
        readers = []
        for index, count in enumerate(counts):
            gateway = automatic_gateway(tmp_path / str(index), launcher)
            card = stack.enter_context(Card(tmp_path / f"card{index}", "127.0.0.1", capacity="512M"))
            stack.enter_context(gateway).apply([TestCard.of(card)])
            client = stack.enter_context(gateway.client(immutable_values=True, arena_bytes=8 * MIB))
            readers.append((gateway, client, store_blocks(client, count, BLOCK)))
        wait_until(
            lambda: sum(share_from_memory(*reader) for reader in readers * 3) == 6,
            "three rounds of reads from memory",
        )


@pytest.mark.parametrize("shown", ["its own cgroup", "no cgroup"])
def test_tier_finds_the_limit_of_a_hidden_parent(tmp_path: Path, card: Card, shown: str) -> None:
    with memory_cgroup(LIMIT // 2) as parent, memory_cgroup(1 << 50, parent) as launcher:
        group = Path(launcher[-1]).parent
        mount = "/sys/fs/cgroup/memory" if Path("/sys/fs/cgroup/memory").exists() else "/sys/fs/cgroup"
        source = tmp_path / "empty" if shown == "no cgroup" else group
        source.mkdir(exist_ok=True)
        hide = ["unshare", "--mount", "sh", "-c", f'mount --bind "$0" {mount} && exec "$@"', str(source)]
        with automatic_gateway(tmp_path, [*launcher, *hide]) as gateway:
            gateway.apply([TestCard.of(card)])
            with gateway.client(immutable_values=True, arena_bytes=8 * MIB) as client:

                def is_limited() -> bool:
                    assert count_hits(client, store_blocks(client, 3, BLOCK)) == 3
                    return gateway.counter("memory_tier_limit_bytes") < LIMIT // 2

                wait_until(is_limited, "the tier to stop growing")
                read_until_in_memory(gateway, client, store_blocks(client, 16, BLOCK))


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
