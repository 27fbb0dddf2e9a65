"""The space that namespaces take on servers with default settings, and `akv namespace list`."""

from __future__ import annotations

import asyncio
import json
import os
from pathlib import Path

import akv_client

from controlplane.server.drives.inspection import count_blocks
from controlplane.server.drives.plan import CARD_FILE
from dataplane.saved_generations import GenerationsFile, LostClears, SavedGenerations
from tests.support.addresses import LoopbackNet
from tests.support.akv_command import START_TIMEOUT
from tests.support.blocks import MIB, random_keys
from tests.support.procs import wait_until
from tests.support.server_user import RunningServer, ServerUser, peer_options

CAPACITY_MIB = 192
BLOCK = os.urandom(MIB)


def write(server: RunningServer, name: str, mib: int) -> None:
    with akv_client.connect(
        server.directory / "gateway.sock", namespace=name, strict=True, timeout=60
    ) as client:
        for _ in range(mib // 4):
            client.put(random_keys(4), [BLOCK] * 4)


def listed_mib(server: RunningServer) -> dict[str, int]:
    result = server.user.akv("namespace", "list", "--json", "--dir", server.directory)
    rows = json.loads(result.stdout)["namespaces"]
    return {row["name"]: row["used_bytes"] // MIB for row in rows if row["used_bytes"] is not None}


def wait_for_mib(server: RunningServer, **expected: int) -> None:
    wait_until(lambda: listed_mib(server) == expected, f"the list to show {expected}", START_TIMEOUT)


def test_a_cleared_namespace_gives_up_its_space_after_a_restart(short_path: Path) -> None:
    short_path.chmod(0o755)
    user = ServerUser(short_path / "user")
    with user.serve(f"--capacity={CAPACITY_MIB}M") as server:
        write(server, "idle", 8)
        write(server, "cleared", CAPACITY_MIB)
        server.clear("cleared")
    with user.serve(f"--capacity={CAPACITY_MIB}M") as server:
        wait_for_mib(server, idle=8, cleared=0)
        write(server, "busy", 3 * CAPACITY_MIB)
        listed = listed_mib(server)
        assert listed["idle"] == 8
        assert listed["busy"] > CAPACITY_MIB / 2


def prune(user: ServerUser) -> None:
    assert user.akv("namespace", "prune", "--yes").returncode == 0


def test_each_prune_leaves_the_card_as_new(short_path: Path) -> None:
    short_path.chmod(0o755)
    user = ServerUser(short_path / "user")
    for _ in range(2):
        with user.serve(f"--capacity={CAPACITY_MIB}M") as server:
            write(server, "pruned", CAPACITY_MIB)
            assert server.hits("other") == 0
            server.clear("other")
        prune(user)
        with user.serve() as server:
            assert asyncio.run(count_blocks([server.directory / CARD_FILE])).values == 0
            write(server, "kept", 8)
    with user.serve() as server:
        wait_for_mib(server, kept=8)
        write(server, "cleared", CAPACITY_MIB)
        server.clear("cleared")
        wait_for_mib(server, kept=8, cleared=0)
        write(server, "busy", 2 * CAPACITY_MIB)
        assert listed_mib(server)["busy"] > CAPACITY_MIB / 2


def test_blocks_that_outlived_a_prune_give_up_their_space(short_path: Path) -> None:
    """An earlier release kept the pruned blocks, and went on under a private generation."""
    short_path.chmod(0o755)
    user = ServerUser(short_path / "user")
    with user.serve(f"--capacity={CAPACITY_MIB}M") as server:
        write(server, "pruned", CAPACITY_MIB)
    work = user.directory / "server"
    GenerationsFile(work).write(SavedGenerations(clears={}, lost=LostClears(nonce="0" * 32)))
    user.own(work)
    with user.serve() as server:
        write(server, "kept", 8)
    with user.serve() as server:
        wait_for_mib(server, kept=8, pruned=0)
        write(server, "busy", 2 * CAPACITY_MIB)
        listed = listed_mib(server)
        assert listed["kept"] == 8
        assert listed["busy"] > CAPACITY_MIB / 2


def test_peers_list_and_retire_each_others_blocks(short_path: Path) -> None:
    short_path.chmod(0o755)
    users = [ServerUser(short_path / name) for name in ("one", "two")]
    net = LoopbackNet.pick()
    addresses = [net.host(1), net.host(2)]
    with (
        users[0].serve("--capacity=64M", *peer_options(users[0], *addresses)) as first,
        users[1].serve("--capacity=64M", *peer_options(users[1], *reversed(addresses))) as second,
    ):
        first.wait_for_peer()
        second.wait_for_peer()
        write(first, "chat", 8)
        write(second, "chat", 4)
        write(second, "batch", 4)
        wait_for_mib(first, chat=12, batch=4)
        first.clear("chat")
        write(second, "chat", 4)
        wait_for_mib(first, chat=4, batch=4)
