"""A normal stop writes the gateway's backlog, or says how much of it was lost."""

from __future__ import annotations

import asyncio
import json
import re
import signal
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import akv_client
import pytest

from controlplane.gateway.server_paths import ServerPaths, is_serving
from controlplane.gateway.stop import PROGRESS_EVENT
from controlplane.server.automatic.protocol import WAITING_TEXT
from controlplane.server.card import CardHost
from tests.support.akv_command import START_TIMEOUT
from tests.support.blocks import random_keys, region_buffers
from tests.support.ordinary_user import ENGINE, SMALL, User
from tests.support.procs import START, Program, wait_until

pytestmark = pytest.mark.usefixtures("steady_memory")

BLOCKS = 16
BLOCK_BYTES = 64 << 10
OPTIONS = (SMALL, "--memory-tier=256M")
# The gateway retries the refused writes for longer than any test needs.
REFUSE_STORES = "store error"


@pytest.fixture
def user(short_path: Path) -> Iterator[User]:
    with ExitStack() as stack:
        user = User(short_path, stack)
        yield user
    user.wait_for_no_process()


def serve(user: User, *options: object) -> Program:
    server = user.start("serve", *OPTIONS, *options)
    server.wait_line("Ready.", START_TIMEOUT, after=START)
    return server


def connect(paths: ServerPaths) -> akv_client.Client:
    return akv_client.connect(paths.gateway_socket, namespace="test", immutable_values=True, timeout=60)


def set_fault(paths: ServerPaths, fault: str) -> None:
    host = CardHost(paths.card_records)
    [card] = asyncio.run(host.listing()).reading.cards
    asyncio.run(host.ask(card.serial, f"fault {fault}"))


def hold_backlog(paths: ServerPaths, fault: str = REFUSE_STORES) -> list[bytes]:
    """Store a dialog that stays in the backlog until the card's fault is cleared, and return its keys."""
    keys = random_keys(BLOCKS)
    set_fault(paths, fault)
    with connect(paths) as client:
        wait_until(
            lambda: client.stats()["memory_tier_ready_bytes"] >= 4 * BLOCKS * BLOCK_BYTES, "ready pages"
        )
        values = region_buffers(client, BLOCKS, BLOCK_BYTES)
        client.submit_put(keys, values, anchor=keys[0], memory_only=True).result()
        assert client.stats()["backlog_blocks"] == BLOCKS
    return keys


def begin_stop(program: Program) -> None:
    program.send_signal(signal.SIGTERM)
    assert f"blocks={BLOCKS}" in program.wait_line(PROGRESS_EVENT, after=START)


def count_present(paths: ServerPaths, keys: list[bytes]) -> int:
    with connect(paths) as client:
        return sum(client.exists(keys))


@pytest.mark.parametrize("is_restarting", [False, True])
def test_stop_writes_the_backlog_and_an_engine_waits_for_it(user: User, is_restarting: bool) -> None:
    config = user.home / "gateway.yaml"
    config.write_text("drain_timeout_ms: 5000")
    server = serve(user, f"--config={config}")
    keys = hold_backlog(user.paths)
    if is_restarting:
        config.write_text("drain_timeout_ms: 6000")
        server.send_signal(signal.SIGHUP)
        server.wait_line(PROGRESS_EVENT, after=START)
    begin_stop(server)
    wait_until(lambda: not is_serving(user.paths), "the stop")
    server.suspend()
    set_fault(user.paths, "clear")
    engine = user.start("run", *ENGINE)
    engine.wait_line(WAITING_TEXT, START_TIMEOUT, after=START)
    server.resume()
    assert server.wait_exit() == 0
    assert "Stopped. The drives keep their blocks." in server.lines, server.tail()
    engine.wait_event("started", START_TIMEOUT, after=START)
    assert count_present(user.paths, keys) == BLOCKS


def test_automatic_server_writes_the_backlog_before_the_next_one_starts(user: User) -> None:
    first = user.start_engine(*OPTIONS)
    keys = hold_backlog(user.paths)
    begin_stop(first)
    [server] = user.automatic_servers()
    server.suspend()
    set_fault(user.paths, "clear")
    second = user.start("run", *ENGINE)
    second.wait_line(WAITING_TEXT, START_TIMEOUT, after=START)
    server.resume()
    second.wait_event("started", START_TIMEOUT, after=START)
    assert count_present(user.paths, keys) == BLOCKS, first.tail()


def assert_reports_loss(server: Program, pattern: str) -> None:
    assert server.wait_exit() == 0
    assert re.search(f"^Stopped. {pattern}", server.read_log(), re.MULTILINE), server.tail()
    assert "keep their blocks" not in server.read_log()


def test_status_shows_the_backlog_and_a_second_signal_reports_its_loss(user: User) -> None:
    server = serve(user)
    hold_backlog(user.paths)
    status = json.loads(user.run("status", "--json", "--timeout=60").stdout)
    assert status["memory_tier"]["backlog_bytes"] >= BLOCKS * BLOCK_BYTES
    begin_stop(server)
    server.send_signal(signal.SIGINT)
    assert_reports_loss(server, f"Up to {BLOCKS} blocks .*second signal")


def test_hung_card_ends_the_stop_with_the_loss(user: User) -> None:
    server = serve(user)
    hold_backlog(user.paths, "store hang")
    begin_stop(server)
    assert_reports_loss(server, f"Up to {BLOCKS} blocks .*no card")


def test_gateway_that_is_killed_during_the_stop_is_reported(user: User) -> None:
    server = serve(user)
    hold_backlog(user.paths)
    begin_stop(server)
    [dataplane] = [process for process in user.processes("dataplane") if process.ppid() == server.pid]
    dataplane.kill()
    assert_reports_loss(server, "Any blocks .* are lost")
