"""Conversations move between engines whose gateways have cards of their own."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from akv.cli.local import LocalCluster
from bench.vllm.emulated.client import Emulator
from bench.vllm.emulated.layouts import DENSE, LAYOUTS
from tests.support.emulated_testbed import FULL_STAGING, EmulatedTestbed
from tests.support.engine_testbed import ALWAYS_LOAD, GATEWAY_SETTINGS, NO_MEMORY_TIER
from tests.support.own_cards import Server, run_servers

TURN = 512
ALL_LAYOUTS = pytest.mark.parametrize("layout", ["dense", "mla", "window", "recurrent"])


@pytest.fixture(scope="module", params=[1, 2], ids=["one-card", "two-cards"])
def servers(request: pytest.FixtureRequest) -> Iterator[list[Server]]:
    with run_servers(3, request.param, settings=GATEWAY_SETTINGS) as servers:
        yield servers


@pytest.fixture(scope="module")
def cluster(servers: list[Server]) -> LocalCluster:
    return servers[0].cluster


@pytest.mark.parametrize(
    "layout", [pytest.param("dense", marks=pytest.mark.gate), "mla", "window", "recurrent"]
)
def test_rotating_conversation_reaches_each_server_once(
    testbed: EmulatedTestbed, servers: list[Server], layout: str
) -> None:
    engines = [testbed.engine(LAYOUTS[layout], ranks=2, gateway=index) for index in range(3)]
    chat = testbed.tokens(5)
    traffic = []
    for turn in range(7):
        server = servers[turn % 3]
        engine = engines[turn % 3]
        before = server.network_bytes()
        chat += testbed.tokens(TURN)
        assert engine.complete(chat).external_tokens == turn * TURN
        testbed.evict(engine)
        server.wait_for_copies()
        traffic.append(server.network_bytes() - before)
    # From the third turn on, a server lacks two turns.
    assert max(traffic) <= traffic[2] * 1.1
    for engine in engines:
        testbed.assert_clean(engine)


@ALL_LAYOUTS
@pytest.mark.no_memory_tier
def test_recomputed_hit_is_stored_locally(
    testbed: EmulatedTestbed, servers: list[Server], layout: str
) -> None:
    first, second = (testbed.engine(LAYOUTS[layout], ranks=2, gateway=index) for index in range(2))
    producer = testbed.engine(LAYOUTS[layout], ranks=2, gateway=1, role="kv_producer")
    prompt = testbed.tokens(2 * TURN + 5)
    before = servers[1].network_bytes()
    for engine in (first, producer):
        assert engine.complete(prompt).external_tokens == 0
        testbed.evict(engine)
    assert second.complete(prompt).external_tokens == 2 * TURN
    assert servers[1].network_bytes() == before


@ALL_LAYOUTS
@pytest.mark.parametrize("ranks", [1, 2])
@pytest.mark.no_memory_tier
def test_engine_makes_the_copy_after_the_restore(
    testbed: EmulatedTestbed, servers: list[Server], layout: str, ranks: int
) -> None:
    first, second = (testbed.engine(LAYOUTS[layout], ranks=ranks, gateway=index) for index in range(2))
    chat = testbed.tokens(2 * TURN + 5)
    first.complete(chat)
    testbed.evict(first)
    failed = servers[1].counter("prefix_copies_failed")
    with servers[1].shedding_copies():
        chat += testbed.tokens(TURN)
        assert second.complete(chat).external_tokens == 2 * TURN
        testbed.evict(second)
    gateway_has_tried = servers[1].counter("prefix_copies_failed") > failed
    assert gateway_has_tried == (layout in ("window", "recurrent"))
    before = servers[1].network_bytes()
    assert second.complete(chat).external_tokens == 3 * TURN
    assert servers[1].network_bytes() == before
    testbed.assert_clean(second)


@pytest.mark.parametrize(
    "layout", ["dense", "mla", pytest.param("window", marks=pytest.mark.gate), "recurrent"]
)
@pytest.mark.parametrize("role", ["kv_both", "kv_consumer"])
@pytest.mark.no_memory_tier
def test_prompt_that_is_only_read_crosses_the_network_once(
    testbed: EmulatedTestbed, servers: list[Server], layout: str, role: str
) -> None:
    first = testbed.engine(LAYOUTS[layout], gateway=0)
    second = testbed.engine(LAYOUTS[layout], ranks=2 if layout == "mla" else 1, gateway=1, role=role)
    prompt = testbed.tokens(2 * TURN + 5)
    first.complete(prompt)
    testbed.evict(first)
    traffic = []
    for _ in range(2):
        assert second.complete(prompt).external_tokens == 2 * TURN
        testbed.evict(second)
        servers[1].wait_for_copies()
        traffic.append(servers[1].network_bytes())
    assert traffic[0] == traffic[1]


@ALL_LAYOUTS
@pytest.mark.parametrize(("ranks", "stages"), [(2, 1), (1, 2)])
def test_engines_that_span_nodes_restore_each_turn(
    testbed: EmulatedTestbed, servers: list[Server], layout: str, ranks: int, stages: int
) -> None:
    engines = [
        testbed.engine(
            LAYOUTS[layout],
            ranks=ranks,
            gateway=index,
            flags={"pipeline_parallel_size": stages},
            setup="tests.support.emulated_hooks:spread_over_two_nodes",
            setup_args=(str(servers[index + 1].gateway.socket),),
        )
        for index in range(2)
    ]
    chat = testbed.tokens(5)
    for turn, engine in enumerate(engines * 2):
        chat += testbed.tokens(TURN)
        assert engine.complete(chat).external_tokens == turn * TURN
        testbed.evict(engine)


def test_full_card_keeps_a_long_turn_of_a_moved_conversation(emulator: Emulator, tmp_path: Path) -> None:
    layout = DENSE.with_config(num_hidden_layers=2, num_key_value_heads=8, head_dim=128)  # 2 MiB per chunk
    with (
        run_servers(2, capacity=256 << 20, settings=GATEWAY_SETTINGS | NO_MEMORY_TIER) as servers,
        closing(EmulatedTestbed(servers[0].cluster, emulator, tmp_path)) as testbed,
    ):
        testbed.options |= {**FULL_STAGING, **ALWAYS_LOAD}
        flags = {"max_model_len": 20 * TURN}
        first, second = (testbed.engine(layout, blocks=400, flags=flags, gateway=index) for index in (0, 1))
        for _ in range(5):
            second.complete(testbed.tokens(16 * TURN))
            testbed.evict(second)
        chat = testbed.tokens(4 * TURN + 5)
        first.complete(chat)
        testbed.evict(first)
        chat += testbed.tokens(12 * TURN)
        assert second.complete(chat).external_tokens == 4 * TURN
        testbed.evict(second)
        assert second.complete(chat).external_tokens == 16 * TURN


def test_hit_of_several_gigabytes_crosses_the_network_once(emulator: Emulator, tmp_path: Path) -> None:
    layout = DENSE.with_config(num_hidden_layers=10, num_key_value_heads=8, head_dim=128)  # 10 MiB per chunk
    tokens = 51_200
    with (
        run_servers(2, capacity=3 << 30, settings=GATEWAY_SETTINGS | NO_MEMORY_TIER) as servers,
        closing(EmulatedTestbed(servers[0].cluster, emulator, tmp_path)) as testbed,
    ):
        testbed.options |= {**FULL_STAGING, **ALWAYS_LOAD}
        flags = {"max_model_len": tokens + TURN}
        first, second = (testbed.engine(layout, blocks=1700, flags=flags, gateway=index) for index in (0, 1))
        prompt = testbed.tokens(tokens + 5)
        first.complete(prompt)
        testbed.evict(first)
        for _ in range(2):
            assert second.complete(prompt).external_tokens == tokens
            testbed.evict(second)
            servers[1].wait_for_copies()
        size = tokens // layout.block_size * second.block_bytes()
        assert servers[1].network_bytes() <= 1.1 * size
