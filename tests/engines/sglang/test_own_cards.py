"""Real SGLang keeps a local copy of a conversation that another server has stored, without a memory tier."""

from pathlib import Path

import pytest

from bench.vllm.server import Completion
from tests.support.engine_prompts import TOKENS, StoredPrompt, wait_until_caching
from tests.support.engine_testbed import GATEWAY_SETTINGS, NO_MEMORY_TIER, EngineTestbed, assert_same_output
from tests.support.fork_server import ForkServer
from tests.support.own_cards import run_servers
from tests.support.sglang_server import CACHE_FLAGS, SglangServer


@pytest.mark.parametrize("model", ["llama", "gemma3"])
def test_conversation_crosses_the_network_once(
    fork_server: ForkServer, models: Path, tmp_path: Path, model: str
) -> None:
    with run_servers(2, settings=GATEWAY_SETTINGS | NO_MEMORY_TIER) as (own, peer):
        testbed = EngineTestbed(own.cluster, tmp_path)
        with SglangServer(testbed, fork_server, models / model, *CACHE_FLAGS) as engine:
            wait_until_caching(testbed, engine.wait_ready())
            assert own.network_bytes() == 0

            # Without its own card, the gateway stores on the peer.
            own.cards[0].stop()
            own.cluster.wait_active(peer.cards)
            extended, unchanged, shed = (StoredPrompt(testbed, engine).tokens for _ in range(3))
            own.cards[0].start()
            own.cluster.wait_active()

            def move(chat: list[int]) -> Completion:
                moved = engine.complete(chat)
                engine.drop_local_cache()
                assert moved.cached_tokens == TOKENS
                return moved

            def assert_local(chat: list[int], moved: Completion, tokens: int) -> None:
                own.wait_for_copies()
                before = own.network_bytes()
                repeated = engine.complete(chat)
                assert repeated.cached_tokens == tokens
                assert_same_output(repeated, moved)
                assert own.network_bytes() == before

            # SGLang stores the hit together with the new pages. The gateway copies only a sliding window.
            extended += testbed.tokens(TOKENS)
            assert_local(extended, move(extended), 2 * TOKENS)
            copied = own.counter("prefix_blocks_copied")
            assert bool(copied) == (model == "gemma3")

            assert_local(unchanged, move(unchanged), TOKENS)
            assert own.counter("prefix_blocks_copied") > copied

            with own.shedding_copies():
                move(shed)
                shed += testbed.tokens(TOKENS)
                moved = move(shed)
            assert_local(shed, moved, 2 * TOKENS)
            assert own.counter("prefix_copies_failed")
            engine.check_log()
