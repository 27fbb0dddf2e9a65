"""Real SGLang servers restore sliding windows and recurrent states, with the same output as without them."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.support.engine_prompts import TOKENS, StoredPrompt, wait_until_caching
from tests.support.engine_testbed import EngineTestbed, assert_same_output
from tests.support.fork_server import ForkServer
from tests.support.hit_sources import count_hits
from tests.support.sglang_server import CACHE_FLAGS, PAGES, SglangServer

pytestmark = pytest.mark.usefixtures("steady_memory")

FLAGS = {
    "gemma3": ["--tp-size=2"],
    "qwen3_next": ["--max-mamba-cache-size=16", '--json-model-override-args={"full_attention_interval": 4}'],
}
RANKS = {"gemma3": 2, "qwen3_next": 1}
TURN = 256  # A multiple of the interval at which SGLang keeps recurrent states.


@pytest.fixture(scope="module", params=FLAGS)
def model(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture(scope="module")
def server(
    testbed: EngineTestbed, fork_server: ForkServer, models: Path, model: str
) -> Iterator[SglangServer]:
    with SglangServer(testbed, fork_server, models / model, *CACHE_FLAGS, *FLAGS[model]) as process:
        yield process.wait_ready()
        process.check_log()


def test_growing_chat_is_restored_from_one_card(testbed: EngineTestbed, server: SglangServer) -> None:
    chat, puts = testbed.tokens(5), testbed.cluster.gateway.puts_by_card()
    for turn in range(3):
        chat += testbed.tokens(TURN)
        restored = server.complete(chat)
        assert restored.cached_tokens == turn * TURN
        server.drop_local_cache()
    assert sum(count > puts[card] for card, count in testbed.cluster.gateway.puts_by_card().items()) == 1
    assert_same_output(restored, server.complete(chat, cache_salt="recompute"))


def test_next_turn_resumes_within_the_reply(testbed: EngineTestbed, server: SglangServer) -> None:
    chat = testbed.tokens(2 * TURN - 20)
    chat += server.complete(chat, max_tokens=25).token_ids + testbed.tokens(30)
    server.drop_local_cache()
    restored = server.complete(chat)
    assert restored.cached_tokens == 2 * TURN
    assert_same_output(restored, server.complete(chat, cache_salt="recompute"))


def test_prompt_is_restored_from_memory(testbed: EngineTestbed, server: SglangServer) -> None:
    testbed.wait_for_memory_tier()
    prompt = StoredPrompt(testbed, server)
    before = count_hits(testbed.cluster.gateway)
    assert prompt.repeat() == TOKENS
    assert (count_hits(testbed.cluster.gateway) - before).keys() == {"memory"}


@pytest.mark.no_memory_tier
def test_prompt_is_recomputed_if_its_window_or_state_fails(
    testbed: EngineTestbed, server: SglangServer, model: str
) -> None:
    prompt = StoredPrompt(testbed, server)
    StoredPrompt(testbed, server)  # Overwrites the host pages that still hold the right bytes.
    with testbed.card_fault(
        f"retrieve corrupt after={2 * PAGES * RANKS[model] + 1} count=1"
    ):  # After the KV.
        assert prompt.repeat() < TOKENS
    wait_until_caching(testbed, server)


@pytest.mark.no_memory_tier
def test_chat_whose_pages_the_cards_lost_becomes_restorable(
    testbed: EngineTestbed, server: SglangServer, model: str
) -> None:
    chat = testbed.tokens(TURN + 5)
    server.drop_local_cache()
    stored = server.metric("backuped_tokens_total") + TURN * RANKS[model]
    server.complete(chat)
    # The store may begin after the reply.
    testbed.cluster.wait_until(lambda: server.metric("backuped_tokens_total") >= stored, "the first turn")
    for card in testbed.cluster.cards:
        card.kill()
    testbed.recover()
    for _ in range(2):
        chat += testbed.tokens(TURN)
        server.complete(chat)
    server.drop_local_cache()
    restored = server.complete(chat)
    assert restored.cached_tokens == 3 * TURN
    assert_same_output(restored, server.complete(chat, cache_salt="recompute"))


def test_reloading_the_weights_under_load_keeps_the_pages(
    testbed: EngineTestbed, server: SglangServer, models: Path, model: str
) -> None:
    stored = StoredPrompt(testbed, server)
    prompts = [testbed.tokens(3 * TURN + 5) for _ in range(4)]  # Longer than one chunk of a prefill.
    update = {"model_path": str(models / model), "flush_cache": False}
    with ThreadPoolExecutor(2) as pool:
        replies = [pool.submit(server.complete, prompt) for prompt in prompts]
        for reply in replies:
            server.call("POST", "/pause_generation", {"mode": "in_place"})
            server.call("POST", "/update_weights_from_disk", update)
            server.call("POST", "/continue_generation", {})
            reply.result()
    for prompt, reply in zip(prompts, replies, strict=True):
        assert_same_output(reply.result(), server.complete(prompt, cache_salt="recompute"))
    server.drop_local_cache()
    assert stored.repeat() == TOKENS
