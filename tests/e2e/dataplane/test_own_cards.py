"""Dialogs follow their engine, through the vLLM connector's pipelines and with fragmented values."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from akv_client.connector_options import ConnectorOptions
from akv_client.transfer.block_store import BlockStore
from akv_client.vllm.chunks.geometry import Group

from tests.support.offload import BLOCK, CHUNK, FULL, Request, Worker, sharded_geometry, succeeds
from tests.support.own_cards import Server, run_servers

VALUE = 10 << 20
SETTINGS = {
    "lookup_timeout_ms": 30_000,
    "io_timeout_ms": 60_000,
    "thread_pool_size": 2,
    "memory_tier_size": 0,
}
CHAT = Request("", sharded_geometry({FULL: Group(BLOCK)}, ranks=[0]), block_bytes=VALUE * BLOCK // CHUNK)


class Engine:
    """An engine of one rank that keeps nothing between turns."""

    def __init__(self, server: Server, store: BlockStore) -> None:
        self.server = server
        self.store = store
        self.worker = Worker(store, block_bytes=CHAT.block_bytes)

    def turn(self, text: str) -> int:
        """Restore and verify the hit of a prompt, store the other chunks, and return the restored chunks."""
        request = replace(CHAT, text=text)
        found = request.look_up(self.store)
        hit = replace(CHAT, text=text[: found.hit // CHUNK])
        assert not hit.text or self.worker.finish(hit, self.worker.load(hit, card=found.card))
        assert hit == request or succeeds(self.worker.save(request, found.hit))
        self.worker.device.clear()
        self.server.wait_for_copies()
        return len(hit.text)

    def network_values(self) -> int:
        return round(self.server.network_bytes() / VALUE)


Start = Callable[..., list[Engine]]


@pytest.fixture
def start() -> Iterator[Start]:
    def start_engines(
        count: int, cards_each: int = 1, secret_file: str | None = None, **settings: Any
    ) -> list[Engine]:
        engines = []
        for server in stack.enter_context(run_servers(count, cards_each, settings=SETTINGS | settings)):
            socket = str(server.gateway.socket)
            options = ConnectorOptions(socket, secret_file=secret_file, lookup_timeout=60, io_timeout=60)
            engines.append(Engine(server, stack.enter_context(closing(BlockStore(options)))))
        return engines

    with ExitStack() as stack:
        yield start_engines


@pytest.mark.gate
def test_alternating_conversation_crosses_the_network_once(start: Start) -> None:
    engines = start(2)
    for turn in range(5):
        assert engines[turn % 2].turn("a" * (turn + 1)) == turn
    assert [engine.network_values() for engine in engines] == [2, 2]
    assert [engine.server.counter("prefix_blocks_copied") for engine in engines] == [2, 2]


def test_rotating_conversation_reaches_each_server_once(start: Start) -> None:
    engines = start(3, cards_each=2)
    for turn in range(9):
        assert engines[turn % 3].turn("aa" * (turn + 1)) == 2 * turn
    assert [engine.network_values() for engine in engines] == [8, 10, 12]


def test_own_chats_fetch_only_the_shared_system_prompt(start: Start) -> None:
    first, second = start(2)
    first.turn("ss")
    for user in "abcde":
        for turn in range(3):
            assert second.turn("ss" + user * (turn + 1)) == 2 + turn
    assert second.network_values() == 2


def test_spread_placement_keeps_one_copy(start: Start) -> None:
    engines = start(2, placement="spread")
    assert [engine.turn("ab") for engine in engines * 2] == [0, 2, 2, 2]
    assert sum(engine.network_values() for engine in engines) == 4
    assert not any(engine.server.counter("prefix_blocks_copied") for engine in engines)


def sealing(directory: Path, encrypt: bool) -> dict[str, Any]:
    """Return the arguments of `start` for a namespace with a secret."""
    secret = "ab" * 32
    (directory / "secret").write_text(secret)
    secrets = directory / "secrets.yaml"
    secrets.write_text(f"default: {secret}")
    secrets.chmod(0o600)
    settings = {"namespace_secrets": str(secrets), "namespaces": {"default": {"encrypt": encrypt}}}
    return settings | {"secret_file": str(directory / "secret")}


@pytest.mark.parametrize("encrypt", [False, True])
@pytest.mark.gate
def test_sealed_copies_outlive_their_source(start: Start, tmp_path: Path, encrypt: bool) -> None:
    first, second = start(2, **sealing(tmp_path, encrypt))
    first.turn("ab")
    assert first.store.client.put([b"unfragmented"], [b"value"], timeout=60)
    for _ in range(2):
        buffer = bytearray(5)
        second.store.client.get([b"unfragmented"], [buffer], timeout=60)
        assert buffer == b"value"
        assert second.turn("ab") == 2
        first.server.cards[0].stop()


@pytest.mark.parametrize("encrypt", [False, True])
@pytest.mark.usefixtures("steady_memory")
def test_sealed_copies_reach_the_own_card_through_the_memory_tier(
    start: Start, tmp_path: Path, encrypt: bool
) -> None:
    first, second = start(2, memory_tier_size=4 * VALUE, **sealing(tmp_path, encrypt))
    server = second.server
    server.wait_for_memory_pages(3 * VALUE)
    first.turn("ab")
    assert second.turn("ab") == 2
    assert server.counter("memory_tier_bytes") == server.counter("bytes_copied") == 2 * VALUE
    first.server.cards[0].stop()
    second.turn("wxyz")  # These chunks displace the copies from memory.
    assert second.turn("ab") == 2
    assert server.counter("memory_hits") == 0


@pytest.mark.gate
def test_write_rate_limit_sheds_copies_before_new_blocks(start: Start) -> None:
    limit = {"max_write_rate": VALUE // 10, "max_write_burst": 5 * VALUE}
    first, second = start(2, namespaces={"default": limit})
    first.turn("abcde")
    assert second.turn("abcdefg") == 5
    assert second.server.counter("prefix_copies_failed")
    assert second.turn("abcdefg") == 7


@pytest.mark.gate
def test_full_card_evicts_a_copied_dialog_from_its_end(start: Start) -> None:
    first, second = start(2)
    chat = "a" * 12
    first.turn(chat)
    second.turn("x" * 22)
    assert second.turn(chat) == 12
    assert replace(CHAT, text=chat).look_up(second.store).own_hit == 12 * CHUNK
    second.turn("y" * 18)
    first.server.cards[0].stop()
    assert 4 <= second.turn(chat) < 12


@pytest.mark.gate
def test_suspended_peer_costs_only_its_part_of_a_hit(start: Start) -> None:
    first, second = start(2, lookup_timeout_ms=1000)
    first.turn("ab")
    second.turn("abcd")
    second.server.cards[0].suspend()
    assert first.turn("abcde") == 2
    assert first.turn("abcde") == 5
    second.server.cards[0].resume()


@pytest.mark.gate
def test_worker_takes_only_the_shed_copies_from_its_device(start: Start) -> None:
    first, second = start(2)
    first.turn("abcd")
    second.turn("abc")
    with second.server.shedding_copies():
        assert second.turn("abcde") == 4
    second.worker.to_host.started.clear()
    assert succeeds(second.worker.save(replace(CHAT, text="abcd"), is_copy=True))
    assert len(second.worker.to_host.started) == 1
    assert second.turn("abcde") == 5
    assert second.network_values() == 4
