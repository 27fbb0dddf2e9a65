"""Real SGLang servers restore prompts from the cards, with the same output as when they compute them."""

import http.client
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.support.engine_prompts import TOKENS, StoredPrompt, wait_until_caching
from tests.support.engine_testbed import EngineTestbed, assert_same_output
from tests.support.fork_server import ForkServer
from tests.support.sglang_server import CACHE_FLAGS, PAGE, PAGES, SglangServer


@pytest.fixture(scope="module")
def server(testbed: EngineTestbed, fork_server: ForkServer, models: Path) -> Iterator[SglangServer]:
    with SglangServer(testbed, fork_server, models / "llama", *CACHE_FLAGS) as process:
        yield process.wait_ready()


@pytest.fixture
def engine(testbed: EngineTestbed, server: SglangServer) -> Iterator[SglangServer]:
    """The shared server. After the test it must release all pages and cache again, without exceptions."""
    yield server
    testbed.recover()
    wait_until_caching(testbed, server)
    server.check_log()


@pytest.fixture
def prompt(testbed: EngineTestbed, engine: SglangServer) -> StoredPrompt:
    return StoredPrompt(testbed, engine)


def test_long_prompt_and_chats_are_restored(testbed: EngineTestbed, engine: SglangServer) -> None:
    long_prompt = testbed.tokens(1900)
    computed = engine.complete(long_prompt)
    chats: list[list[int]] = [[] for _ in range(4)]
    for turn_tokens in (70, 130, 190):
        for chat in chats:
            chat.extend(testbed.tokens(turn_tokens))
            chat.extend(engine.complete(chat, max_tokens=20).token_ids)
    engine.drop_local_cache()

    restored = engine.complete(long_prompt)
    assert restored.cached_tokens == len(long_prompt) // PAGE * PAGE
    assert_same_output(restored, computed)
    for chat in chats:
        next_turn = chat + testbed.tokens(50)
        restored = engine.complete(next_turn)
        assert restored.cached_tokens == len(chat) // PAGE * PAGE
        assert_same_output(restored, engine.complete(next_turn, cache_salt="recompute"))


def test_pages_are_transferred_without_a_copy(testbed: EngineTestbed, engine: SglangServer) -> None:
    expected = {"direct_values": 4 * PAGES, "staged_values": 0, "inline_values": 0, "hit_blocks": PAGES}
    before = {name: engine.metric(f"akv_{name}_total") for name in expected}
    assert StoredPrompt(testbed, engine).repeat() == TOKENS
    assert {name: engine.metric(f"akv_{name}_total") - before[name] for name in expected} == expected


def test_chat_stays_on_one_card(testbed: EngineTestbed, engine: SglangServer) -> None:
    chat = testbed.tokens(TOKENS + 5)
    with testbed.stores_on_one_card(2 * (PAGES + 6)):
        for _ in range(6):
            chat += testbed.tokens(PAGE)
            engine.complete(chat)
        engine.drop_local_cache()
    assert "akv: set" not in engine.read_log()


@pytest.mark.no_memory_tier
def test_failed_retrieve_is_recomputed(
    testbed: EngineTestbed, engine: SglangServer, prompt: StoredPrompt
) -> None:
    StoredPrompt(testbed, engine)  # Overwrites the host pages that still hold the right bytes.
    failures = engine.metric("akv_load_failed_blocks_total")
    with testbed.card_fault("retrieve error after=41"):
        assert prompt.repeat() < TOKENS
    assert engine.metric("akv_load_failed_blocks_total") > failures


@pytest.mark.no_memory_tier
def test_failed_prefetches_leave_no_pages_pinned(
    testbed: EngineTestbed, engine: SglangServer, prompt: StoredPrompt
) -> None:
    others = [StoredPrompt(testbed, engine) for _ in range(6)]  # More than SGLang lets prefetches hold.
    with testbed.card_fault("retrieve error"):
        assert [other.repeat() for other in others] == [0] * 6
    testbed.recover()
    assert prompt.repeat() == TOKENS


@pytest.mark.no_memory_tier
@pytest.mark.parametrize("victim", ["card", "gateway"])
def test_killed_during_a_prefetch(testbed: EngineTestbed, prompt: StoredPrompt, victim: str) -> None:
    with testbed.card_fault("retrieve hang"), ThreadPoolExecutor() as pool:
        cached = pool.submit(prompt.repeat)
        card = testbed.wait_for_fault()
        (card if victim == "card" else testbed.cluster.gateway.dataplane).kill()
        assert cached.result() == 0


@pytest.mark.no_memory_tier
def test_gateway_frozen_during_a_prefetch(
    testbed: EngineTestbed, engine: SglangServer, prompt: StoredPrompt
) -> None:
    with testbed.card_fault("retrieve delay ms=3000"), ThreadPoolExecutor() as pool:
        cached = pool.submit(prompt.repeat)
        testbed.wait_for_fault()
        testbed.cluster.gateway.dataplane.suspend()
        assert cached.result() == 0
    engine.drop_local_cache()  # SGLang exits if a flush finds its backend blocked.
    other = testbed.tokens(TOKENS + 5)
    computed = engine.complete(other)
    engine.complete(testbed.tokens(2000))  # Leaves `other` only in the host pool.
    testbed.recover()
    restored = engine.complete(other)
    assert restored.cached_tokens == TOKENS
    assert_same_output(restored, computed)
    wait_until_caching(testbed, engine)  # The freeze outlasts the timeouts of the gateway's connections.
    assert prompt.repeat() == TOKENS


@pytest.mark.no_memory_tier
def test_memory_is_released_only_after_the_stores(testbed: EngineTestbed, engine: SglangServer) -> None:
    tokens = testbed.tokens(TOKENS + 5)
    body = {"tags": ["kv_cache"]}

    def release() -> bool:
        status, _text = engine.request("POST", "/release_memory_occupation", body)
        return status == http.client.OK

    with testbed.card_fault("store delay ms=2000 count=1"):
        computed = engine.complete(tokens, 1)
        testbed.cluster.wait_until(release, "SGLang to release its memory")
    engine.call("POST", "/resume_memory_occupation", body)
    engine.complete(testbed.tokens(TOKENS + 5))  # Overwrites the pages of the first prompt.
    restored = engine.complete(tokens, 1)
    assert restored.cached_tokens == TOKENS
    assert_same_output(restored, computed)


def test_api_client_cannot_clear_the_namespace(
    testbed: EngineTestbed, engine: SglangServer, prompt: StoredPrompt
) -> None:
    """Threat model: a client of an engine cannot clear a namespace."""
    clears = testbed.counter("namespace_clears")
    status, _text = engine.request("POST", "/hicache/storage-backend/clear", None)
    assert prompt.repeat() == TOKENS
    assert testbed.counter("namespace_clears") == clears
    assert status == http.client.BAD_REQUEST
    assert "akv namespace clear" in engine.read_log()


def test_mla_is_written_once_per_pipeline_stage(
    testbed: EngineTestbed, fork_server: ForkServer, models: Path
) -> None:
    with SglangServer(
        testbed, fork_server, models / "mla", *CACHE_FLAGS, "--tp-size=2", "--pp-size=2"
    ) as server:
        wait_until_caching(testbed, server.wait_ready())  # The start stores the checkpoint's hash.
        puts, hits = testbed.counter("puts"), testbed.counter("hits")
        with testbed.expect_restored() as tokens:
            tokens.append(StoredPrompt(testbed, server).repeat())
        assert tokens == [TOKENS]
        assert testbed.counter("puts") - puts == 2 * PAGES
        assert testbed.counter("hits") - hits == 4 * PAGES
