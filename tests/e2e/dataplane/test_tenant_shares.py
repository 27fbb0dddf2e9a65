"""Namespaces share a card or a memory tier equally, and tenants share their namespace's part."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from akv_client import Client, Status

from controlplane.health.identify import CardIdentifier, StoredNamespace
from controlplane.model.namespace_names import full_name
from controlplane.model.nvme import CardPath
from tests.support.blocks import KIB, MIB, random_keys
from tests.support.dataplane import Dataplane, TestCard
from tests.support.procs import wait_until
from tests.support.softcard import Card

CAPACITY = 64 * MIB
BLOCK = os.urandom(256 * KIB)
BLOCKS = CAPACITY // len(BLOCK)


class Rig:
    """One file card, and the gateways that use it."""

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self._directory = directory
        self._stack = stack
        self.gateway = Dataplane(directory / "gateway", thread_pool_size=1)
        self._card = self._start_card()
        stack.callback(self.gateway.stop)

    def start(self, gateway: Dataplane) -> None:
        gateway.start()
        gateway.apply([TestCard.of(self._card)])

    def add_gateway(self) -> Dataplane:
        gateway = Dataplane(self._directory / "second", thread_pool_size=1)
        self._stack.callback(gateway.stop)
        self.start(gateway)
        return gateway

    def restart_card(self) -> None:
        assert self._card.stop() == 0
        self._card = self._start_card(self._card.address[1])

    def stored(self) -> dict[str, StoredNamespace]:
        path = CardPath("tcp", self._card.address[0], str(self._card.address[1]))
        identifier = CardIdentifier(timeout=30, lists_cache_namespaces=True)
        found = asyncio.run(identifier.identify(path, self._card.nqn)).cache_namespaces
        assert found is not None
        return {each.name: each for each in found}

    def wait_for_live(self, names: set[str]) -> None:
        """Wait until the card lists exactly these full names with reachable blocks."""
        wait_until(
            lambda: {name for name, each in self.stored().items() if each.live_bytes} == names,
            "the card's list",
        )

    def _start_card(self, port: int = 0) -> Card:
        options = ["--file", str(self._directory / "card.bin"), "--max-value", "1M"]
        card = Card(
            self._directory / "card", self.gateway.host, capacity=str(CAPACITY), port=port, extra=options
        )
        return self._stack.enter_context(card)


@pytest.fixture
def rig(short_path: Path) -> Iterator[Rig]:
    with ExitStack() as stack:
        yield Rig(short_path, stack)


def write(client: Client, blocks: int, value: bytes = BLOCK) -> list[bytes]:
    keys = random_keys(blocks)
    for start in range(0, blocks, 4):
        prompt = keys[start : start + 4]
        assert set(client.put(prompt, [value] * len(prompt))) == {Status.OK}
    return keys


@pytest.mark.parametrize("gateways", [1, 2])
def test_a_flooding_tenant_leaves_its_siblings_their_blocks(rig: Rig, gateways: int) -> None:
    rig.start(rig.gateway)
    other = rig.add_gateway() if gateways == 2 else rig.gateway
    with rig.gateway.client("engine") as client, other.client("engine") as flooder:
        quiet = client.for_tenant("quiet")
        quiet_keys = write(quiet, 16)
        untenanted_keys = write(client, 16)
        flood_keys = write(flooder.for_tenant("flood"), 2 * BLOCKS)
        assert all(quiet.exists(quiet_keys))
        assert all(client.exists(untenanted_keys))
        assert sum(client.for_tenant("flood").exists(flood_keys)) > BLOCKS // 3


@pytest.mark.parametrize("tenants_gateway", ["stays", "restarts", "is gone"])
def test_a_namespace_gains_nothing_by_its_tenants(rig: Rig, tenants_gateway: str) -> None:
    """Each tenant is smaller than the plain namespace, so 33 equal shares would cost it nearly everything."""
    rig.start(rig.gateway)
    other = rig.add_gateway()
    tenants = [f"tenant-{number}" for number in range(32)]
    with other.client("engine") as engine:
        for tenant in tenants:
            write(engine.for_tenant(tenant), BLOCKS // len(tenants))
    if tenants_gateway != "stays":
        other.stop()
        rig.gateway.stop()
        rig.restart_card()
        rig.start(rig.gateway)
    if tenants_gateway == "restarts":
        rig.start(other)
    with rig.gateway.client("plain") as plain:
        write(plain, 1)
        named = {full_name("engine", tenant) for tenant in tenants} if tenants_gateway != "is gone" else {""}
        rig.wait_for_live({"plain", *named})
        keys = write(plain, BLOCKS // 4)
        if tenants_gateway != "is gone":
            with other.client("engine") as engine:
                for tenant in tenants:
                    write(engine.for_tenant(tenant), 2 * BLOCKS // len(tenants))
        assert all(plain.exists(keys))


@pytest.mark.usefixtures("steady_memory")
def test_the_memory_tier_has_the_same_two_levels(rig: Rig) -> None:
    rig.gateway.settings["memory_tier_size"] = CAPACITY // 2
    rig.start(rig.gateway)

    def fill(client: Client, blocks: int) -> list[bytes]:
        keys = []
        for _ in range(blocks):
            rig.gateway.wait_for_memory_pages(len(BLOCK))
            keys += write(client, 1)
        return keys

    with (
        rig.gateway.client("engine", immutable_values=True) as engine,
        rig.gateway.client("plain", immutable_values=True) as plain,
    ):
        plain_keys = fill(plain, BLOCKS // 8)
        quiet_keys = fill(engine.for_tenant("quiet"), 2)
        rig.wait_for_live({"plain", full_name("engine", "quiet")})
        for number in range(8):
            fill(engine.for_tenant(f"flood-{number}"), BLOCKS // 8)
        rig.gateway.apply([])
        assert all(engine.for_tenant("quiet").exists(quiet_keys))
        assert all(plain.exists(plain_keys))


def test_a_namespace_after_many_short_jobs_gets_its_share(rig: Rig) -> None:
    rig.start(rig.gateway)
    for number in range(300):
        with rig.gateway.client(f"job-{number}", arena_bytes=0) as job:
            write(job, 1, b"small")
    with rig.gateway.client("quiet") as quiet, rig.gateway.client("noisy") as noisy:
        keys = write(quiet, 32)
        write(noisy, 2 * BLOCKS)
        assert all(quiet.exists(keys))
    wait_until(lambda: "quiet" in rig.stored(), "the card to list the namespace")
    assert rig.stored()["quiet"].live_bytes >= 32 * len(BLOCK)


def test_a_card_lists_and_retires_the_tenants_of_several_full_namespaces(rig: Rig) -> None:
    rig.start(rig.gateway)
    tenants = [f"customer-{number}" for number in range(1024)]
    names = {space: {full_name(space, tenant) for tenant in tenants} for space in ("a", "b", "c")}
    for space in names:
        with rig.gateway.client(space) as client:
            for tenant in tenants:
                write(client.for_tenant(tenant), 1, b"small")
    rig.wait_for_live(names["a"] | names["b"] | names["c"])

    with rig.gateway.client("a") as first, rig.gateway.client("b") as second:
        assert first.for_tenant(tenants[0]).clear_namespace()
        assert second.clear_namespace()
    live = names["a"] - {full_name("a", tenants[0])} | names["c"]
    rig.wait_for_live(live)
    rig.gateway.stop()
    rig.restart_card()
    rig.start(rig.gateway)
    rig.wait_for_live(live)

    # This gateway has never heard of the tenants.
    rig.gateway.stop()
    with rig.add_gateway().client("c") as third:
        assert third.clear_namespace()
        rig.wait_for_live(live - names["c"])
