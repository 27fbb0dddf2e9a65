"""Real SGLang keeps a local copy of a conversation that another server has stored."""

from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.engine_prompts import TOKENS, StoredPrompt, wait_until_caching
from tests.support.engine_testbed import GATEWAY_SETTINGS, EngineTestbed, assert_same_output
from tests.support.fork_server import ForkServer
from tests.support.own_cards import run_servers
from tests.support.sglang_server import CACHE_FLAGS, SglangServer

pytestmark = pytest.mark.nightly


@pytest.mark.parametrize("model", ["llama", "gemma3"])
def test_conversation_crosses_the_network_once(
    fork_server: ForkServer, models: Path, tmp_path: Path, model: str
) -> None:
    with run_servers(2, settings=GATEWAY_SETTINGS) as (own, peer):
        testbed = EngineTestbed(own.cluster, tmp_path)
        with SglangServer(testbed, fork_server, models / model, *CACHE_FLAGS) as engine:
            wait_until_caching(testbed, engine.wait_ready())
            assert own.network_bytes() == 0

            # Without its own card, the gateway stores on the peer.
            own.cards[0].stop()
            own.cluster.wait_active(peer.cards)
            prompts = [StoredPrompt(testbed, engine) for _ in range(2)]
            own.cards[0].start()
            own.cluster.wait_active()

            for prompt, sheds in zip(prompts, (False, True), strict=True):
                chat = prompt.tokens + testbed.tokens(TOKENS)
                with ExitStack() as stack:
                    if sheds:
                        stack.enter_context(own.shedding_copies())
                    moved = engine.complete(chat)
                    engine.drop_local_cache()
                own.wait_for_copies()
                before = own.network_bytes()
                repeated = engine.complete(chat)
                assert (moved.cached_tokens, repeated.cached_tokens) == (TOKENS, 2 * TOKENS)
                assert_same_output(repeated, moved)
                assert own.network_bytes() == before
            assert own.counter("prefix_blocks_copied")
            assert own.counter("prefix_copies_failed")
            engine.check_log()
