"""Blocks that a clear or a new secret has made unreachable give up their space."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
import yaml
from akv_client import Client, Status

from akv.v1 import cache_pb2, dataplane_pb2
from controlplane.health.identify import CardIdentifier
from controlplane.health.namespace_usage import NamespaceUsageReader
from controlplane.model.nvme import CardPath
from dataplane.namespaces import NAMES_FILE
from dataplane.saved_generations import GENERATIONS_FILE, LOCAL_CLEARS_FILE
from tests.support.blocks import KIB, MIB, random_keys
from tests.support.dataplane import Dataplane, TestCard
from tests.support.procs import wait_until
from tests.support.softcard import Card

CAPACITY = 64 * MIB
BLOCK = os.urandom(512 * KIB)
PROMPT_BLOCKS = 4


def write(client: Client, size: int) -> list[bytes]:
    keys = random_keys(size // len(BLOCK))
    for start in range(0, len(keys), PROMPT_BLOCKS):
        prompt = keys[start : start + PROMPT_BLOCKS]
        assert set(client.put(prompt, [BLOCK] * len(prompt))) == {Status.OK}
    return keys


class Cache:
    """A gateway with one file card."""

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self.gateway = Dataplane(directory / "gateway", thread_pool_size=1)
        self.secrets: dict[str, bytes] = {}
        self._directory = directory
        self._stack = stack
        self._card = self._start_card()
        stack.callback(self.gateway.stop)

    def restart(self) -> None:
        self.gateway.stop()
        self.restart_card()
        self.start()

    def start(self) -> None:
        self.gateway.start()
        self.gateway.apply([TestCard.of(self._card)])

    def restart_card(self) -> None:
        assert self._card.stop() == 0
        self._card = self._start_card(self._card.address[1])

    def set_secrets(self, **secrets: bytes) -> None:
        self.secrets = secrets
        file = self._directory / "secrets.yaml"
        file.touch(0o600)
        file.write_text(yaml.safe_dump({name: secret.hex() for name, secret in secrets.items()}))
        self.gateway.settings["namespace_secrets"] = str(file)

    def write(self, name: str, size: int) -> list[bytes]:
        with self.client(name) as client:
            return write(client, size)

    def held(self, name: str, keys: list[bytes]) -> int:
        with self.client(name) as client:
            return sum(client.exists(keys)) * len(BLOCK)

    def client(self, name: str) -> Client:
        return self.gateway.client(name, secret=self.secrets.get(name), immutable_values=True)

    def listing(self) -> cache_pb2.ListNamespacesResponse:
        path = CardPath("tcp", self._card.address[0], str(self._card.address[1]))
        reader = NamespaceUsageReader(CardIdentifier())
        usage = asyncio.run(reader.read({self._card.serial: (self._card.nqn, [path])}))
        return usage.describe(cache_pb2.CacheNamespace(name=name) for name in sorted(usage.names))

    def wait_for_live(self, **expected: int) -> None:
        """Wait until the card lists these namespaces with these reachable MiB."""

        def live() -> dict[str, int]:
            return {each.name: each.used_bytes // MIB for each in self.listing().namespaces}

        wait_until(lambda: live() == expected, f"the card to list {expected}")

    def _start_card(self, port: int = 0) -> Card:
        options = ["--file", str(self._directory / "card.bin"), "--max-value", "1M"]
        card = Card(
            self._directory / "card", self.gateway.host, capacity=str(CAPACITY), port=port, extra=options
        )
        return self._stack.enter_context(card)


@pytest.fixture
def cache(short_path: Path) -> Iterator[Cache]:
    with ExitStack() as stack:
        yield Cache(short_path, stack)


def test_cleared_blocks_give_up_their_space_and_the_others_keep_their_share(cache: Cache) -> None:
    cache.start()
    for name in ("cleared", "reused", "by_peer"):
        cache.write(name, 12 * MIB)
    idle = cache.write("idle", 4 * MIB)
    for name in ("cleared", "reused"):
        with cache.client(name) as client:
            assert client.clear_namespace()
    later = cache.write("reused", 4 * MIB)
    clear = dataplane_pb2.PendingClear(name="by_peer", time=1, nonce="0" * 32)
    cache.gateway.stub.MergeClears(dataplane_pb2.MergeClearsRequest(clears=[clear]))
    live = {"cleared": 0, "reused": 4, "by_peer": 0, "idle": 4}
    cache.wait_for_live(**live)
    assert sum(each.cleared_bytes for each in cache.listing().namespaces) // MIB == 36
    cache.restart_card()
    cache.wait_for_live(**live)
    cache.restart()
    cache.wait_for_live(**live)

    busy = cache.write("busy", 3 * CAPACITY)
    assert cache.held("idle", idle) == cache.held("reused", later) == 4 * MIB
    assert cache.held("busy", busy) > CAPACITY / 2
    listed = {each.name: each.cleared_bytes for each in cache.listing().namespaces}
    assert listed == {"busy": 0, "idle": 0, "reused": 0}


def test_a_change_of_the_secret_retires_the_blocks(cache: Cache) -> None:
    names = ("kept", "replaced", "removed", "replaced_offline", "removed_offline", "encrypted")
    secrets = {name: bytes([number]) * 32 for number, name in enumerate(names, 1)}
    cache.set_secrets(**secrets)
    cache.start()
    for name in names:
        cache.write(name, 2 * MIB)
    live = dict.fromkeys(names, 2)

    secrets["replaced"] = b"r" * 32
    del secrets["removed"]
    cache.set_secrets(**secrets)
    cache.gateway.running.send_signal(signal.SIGHUP)
    live |= {"replaced": 0, "removed": 0}
    cache.wait_for_live(**live)

    cache.gateway.stop()
    secrets["replaced_offline"] = b"o" * 32
    del secrets["removed_offline"]
    cache.set_secrets(**secrets)
    cache.gateway.settings["namespaces"] = {"encrypted": {"encrypt": True}}
    cache.restart()
    cache.write("encrypted", 1 * MIB)
    cache.wait_for_live(**live | {"replaced_offline": 0, "removed_offline": 0, "encrypted": 1})


def test_a_gateway_retires_nothing_of_which_it_knows_too_little(cache: Cache) -> None:
    """The gateway loses its clears and its list of names, and other gateways may use the card."""
    cache.start()
    cache.write("first", 2 * MIB)
    cache.write("second", 2 * MIB)
    cache.wait_for_live(first=2, second=2)
    cache.gateway.stop()
    (cache.gateway.directory / NAMES_FILE).write_text('["first", ""]')
    (cache.gateway.directory / GENERATIONS_FILE).write_text("damaged")
    (cache.gateway.directory / LOCAL_CLEARS_FILE).touch()
    cache.start()
    cache.write("second", 1 * MIB)
    cache.gateway.stop()
    cache.wait_for_live(first=2, second=3)
    cache.restart_card()
    assert cache.listing().unnamed_bytes // MIB == 5


def test_a_card_lists_many_namespaces_with_long_names(cache: Cache) -> None:
    names = sorted(f"{number:02}" + "é" * (number + 34) for number in range(30))
    cache.start()
    for name in names:
        with cache.client(name) as client:
            client.put([b"key"], [b"value"])
    cache.wait_for_live(**dict.fromkeys(names, 0))


@pytest.mark.usefixtures("steady_memory")
@pytest.mark.parametrize("was_pruned", [False, True])
def test_the_memory_tier_evicts_cleared_blocks_first(cache: Cache, was_pruned: bool) -> None:
    cache.gateway.settings["memory_tier_size"] = 32 * MIB
    if was_pruned:
        cache.gateway.settings["shared_storage"] = False
        (cache.gateway.directory / LOCAL_CLEARS_FILE).touch()
    cache.start()

    def fill_memory(client: Client, size: int) -> list[bytes]:
        keys = []
        for _ in range(size // len(BLOCK)):
            cache.gateway.wait_for_memory_pages(len(BLOCK))
            keys += write(client, len(BLOCK))
        return keys

    with cache.client("cleared") as cleared, cache.client("busy") as busy:
        fill_memory(cleared, 14 * MIB)
        assert cleared.clear_namespace()
        cache.wait_for_live(cleared=0)
        keys = fill_memory(busy, 28 * MIB)
        cache.gateway.apply([])
        assert all(busy.exists(keys))
